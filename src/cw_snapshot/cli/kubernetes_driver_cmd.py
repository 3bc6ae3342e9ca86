"""`cw-snapshot kubernetes-driver`: what wrapped pods need on every node, with or without an agent.

A *wrapped* pod is one whose command was put behind cw-standby when the pod was created
(docs/internals/unchanged-pods.md).
"""

from __future__ import annotations

import signal
from functools import partial
from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.errors import ExitCode


@command("kubernetes-driver", ExitCode.REFUSED, meanings={ExitCode.REFUSED: "the driver could not start"})
@click.option("--node", required=True, metavar="NAME", help="This node's name in Kubernetes.")
@click.option("--namespace", required=True, metavar="NAME", help="The namespace of the agents.")
@click.option(
    "--standby-dir", required=True, type=GivenPath(), metavar="DIR", help="The agent's --standby-dir."
)
@click.option(
    "--read-only-dir",
    required=True,
    type=GivenPath(),
    metavar="DIR",
    help="The same folder, mounted read-only.",
)
@click.option(
    "--kubelet-dir", required=True, type=GivenPath(), metavar="DIR", help="The kubelet's --root-dir."
)
@settings_options()
def kubernetes_driver_command(
    context: CommandContext,
    node: str,
    namespace: str,
    standby_dir: Path,
    read_only_dir: Path,
    kubelet_dir: Path,
) -> None:
    """Mount cw-standby into the pods of labelled namespaces, and tell them whether to start or resume.

    The chart runs this CSI driver on every node, until SIGTERM. The log goes to stderr; --json has no effect.

    \b
    cw-snapshot kubernetes-driver --node n1 --namespace cw-snapshot --standby-dir /opt/cws \\
        --read-only-dir /opt/cws-read-only --kubelet-dir /var/lib/kubelet
    """
    from cw_snapshot.coordinator.kubernetes.driver.csi import StandbyVolume, serve_kubelet
    from cw_snapshot.coordinator.kubernetes.driver.prefetching import PodPrefetches
    from cw_snapshot.coordinator.kubernetes.driver.run_control import PodRunControl
    from cw_snapshot.coordinator.kubernetes.driver.service import PodDriver
    from cw_snapshot.coordinator.node.gpu import fleet_start
    from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
    from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments, runs_namespace
    from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore

    api = KubernetesApi.in_cluster()
    documents = PodRunDocuments(KubernetesStore(api, runs_namespace(namespace)))
    control = PodRunControl(api, documents, namespace, partial(fleet_start.published, context.settings))
    prefetches = PodPrefetches(control, context.settings.state_dir)
    volume = StandbyVolume(read_only_dir, node, control.must_delay_init_containers, prefetches)
    context.prepare_state_dir()
    PodDriver(context.settings, control, node, prefetches.end).serve(standby_dir)
    # Serve volumes last. A pod starts once it has its volume, and asks the service above whether to resume.
    server = serve_kubelet(volume, kubelet_dir)
    signal.signal(signal.SIGTERM, lambda *_: server.stop(None))
    note(f"serving the wrapped pods of {node}")
    server.wait_for_termination()
