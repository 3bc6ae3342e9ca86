"""`cw-snapshot kubernetes-peers`: certificates and a cluster file for an agent's pod."""

from __future__ import annotations

import re
import signal
import sys
import time
from pathlib import Path

import click

from cw_snapshot.cli.base.command import command, note
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.errors import ExitCode

_NAME = r"[a-z0-9][a-z0-9.-]{0,252}"
_NAMESPACE = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"


@command(
    "kubernetes-peers",
    ExitCode.UNREACHABLE,
    meanings={ExitCode.UNREACHABLE: "with --join, the API server did not list the agents"},
)
@click.option("--service", required=True, metavar="NAMESPACE/NAME", help="The Service of the agent pods.")
@click.option("--join", metavar="NODE", help="Issue this node's certificates, write the file once, and exit.")
@click.option(
    "--authority-dir",
    "authority",
    type=GivenPath(),
    metavar="DIR",
    help="With --join: the folder with the CA's tls.crt and tls.key.",
)
@click.option("--store-namespace", "store", metavar="NAME", help="Keep the cluster store in this namespace.")
@click.argument("folder", type=GivenPath())
def kubernetes_peers_command(
    service: str, join: str | None, authority: Path | None, store: str | None, folder: Path
) -> None:
    """Keep FOLDER/cluster.json in sync with the agent pods, until SIGTERM.

    The DaemonSet in deploy/kubernetes runs this command before each agent starts, and alongside the agent.
    The log goes to stderr; --json has no effect.

    \b
    cw-snapshot kubernetes-peers --service cw-snapshot/agents /run/peers
    """
    from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
    from cw_snapshot.coordinator.schedulers.kubernetes.certificates import issue
    from cw_snapshot.coordinator.schedulers.kubernetes.peers import ClusterFileWriter

    if not re.fullmatch(f"{_NAME}/{_NAME}", service):
        raise click.BadParameter(f"{service!r} is not NAMESPACE/NAME", param_hint="--service")
    if join is not None and not re.fullmatch(_NAME, join):
        raise click.BadParameter(f"{join!r} is not a node's name", param_hint="--join")
    if store is not None and not re.fullmatch(_NAMESPACE, store):
        raise click.BadParameter(f"{store!r} is not a namespace's name", param_hint="--store-namespace")
    if (join is None) != (authority is None):
        raise click.UsageError("Give both --join and --authority-dir, or neither.")
    namespace, name = service.split("/")
    peers = ClusterFileWriter(KubernetesApi.in_cluster(), namespace, name, folder, store)
    if join is None or authority is None:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        peers.follow(note)  # never returns
    issue(authority / "tls.crt", authority / "tls.key", join, folder)
    peers.refresh(time.monotonic())
