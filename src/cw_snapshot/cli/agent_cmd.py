"""`cw-snapshot agent`: the daemon of a node.

It serves up to four kinds of callers, each from the background: coordinators over the network, ordinary users
on a unix socket, the standbys of containers, and the tasks of Slurm jobs. The main thread only starts these
services, and waits for a signal.
"""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path

import click

from cw_snapshot._system.build import this_build
from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.errors import ExitCode, UsageError

_file = GivenPath()


def _start_self_check(node: str | None, settings: Settings, *, serves_pods: bool) -> None:
    """Check this node once it may get unchanged jobs: in Kubernetes, or with rules for Slurm's plugin."""
    from cw_snapshot.coordinator.records.slurm.fleet_rules import RULES_FILE
    from cw_snapshot.coordinator.records.store.opening import kubernetes_api
    from cw_snapshot.coordinator.standby.unchanged.self_check import NodeSelfCheck

    if not node:  # it serves only users or containers
        return
    is_in_kubernetes = serves_pods and kubernetes_api(settings) is not None
    NodeSelfCheck(node, settings).start(
        lambda: is_in_kubernetes or (settings.state_dir / RULES_FILE).exists()
    )


def _start_prefetching(node: str | None, settings: Settings) -> None:
    """In Kubernetes, fetch the snapshots of the wrapped pods that come to this node."""
    from cw_snapshot.coordinator.records.store.opening import kubernetes_api
    from cw_snapshot.coordinator.standby.unchanged.arrivals import prefetch_for_pods

    if node and kubernetes_api(settings):
        prefetch_for_pods(node, settings)


@command("agent", ExitCode.REFUSED, meanings={ExitCode.REFUSED: "the agent could not start"})
@settings_options("threads", "limit_memory", "cluster")
@click.option("--node", help="This node's name in the cluster and in its certificate.")
@click.option("--listen", metavar="HOST:PORT", help="Address to listen on.")
@click.option("--authority", type=_file, help="The cluster's CA certificate.")
@click.option("--certificate", type=_file, help="Certificate of this node.")
@click.option("--key", type=_file, help="Private key of this node.")
@click.option("--user-socket", type=_file, help="Serve ordinary users on this unix socket.")
@click.option(
    "--standby-dir",
    type=_file,
    metavar="DIR",
    help="Put cw-standby in this folder, and serve the containers that mount the folder.",
)
def agent_command(
    context: CommandContext,
    node: str | None,
    listen: str | None,
    authority: Path | None,
    certificate: Path | None,
    key: Path | None,
    user_socket: Path | None,
    standby_dir: Path | None,
) -> None:
    """Run this node's agent, which serves the coordinator, users and containers, until SIGTERM.

    On the network, the agent requires mutual TLS and accepts only callers with a certificate for
    cw-snapshot-coordinator. With --user-socket or --standby-dir, the agent can run without the network: leave
    out --node, --listen, --authority, --certificate and --key. The agent prints `ready` once it is listening.
    It reloads the authority, certificate and key when their files change.

    \b
    cw-snapshot agent --user-socket /run/cw-snapshot/agent.sock
    """
    from cw_snapshot.coordinator.node.gpu.stored_verdicts import keep_publishing
    from cw_snapshot.coordinator.records.jobs.removal import expire_in_background

    network_options = {
        "node": node,
        "listen": listen,
        "authority": authority,
        "certificate": certificate,
        "key": key,
    }
    missing = [f"--{name}" for name, value in network_options.items() if not value]
    # The network's options go together. An agent that serves only users or containers needs none of them.
    is_local_only = len(missing) == len(network_options) and bool(user_socket or standby_dir)
    if missing and not is_local_only:
        raise UsageError(what=f"to serve the coordinator, the agent needs {', '.join(missing)}")

    context.prepare_state_dir()
    context.mark_output_optional()
    stop_requested = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop_requested.set())
    from cw_snapshot.coordinator.node.jobs.watcher_start import start_missing_watchers
    from cw_snapshot.coordinator.node.leftover_helpers import AGENT_VERSION, end_helpers_of_other_versions
    from cw_snapshot.coordinator.records.slurm.fleet_rules import RULES_FILE

    os.environ[AGENT_VERSION] = this_build().version
    end_helpers_of_other_versions(context.settings.state_dir)
    server = None
    # This is `not missing`, spelled out for the type checker.
    if node and listen and authority and certificate and key:
        from cw_snapshot.coordinator.node.agent import Agent
        from cw_snapshot.coordinator.node.monitoring.checkup import reload_in_background
        from cw_snapshot.coordinator.node.server import serve
        from cw_snapshot.coordinator.protocol.tls import TlsIdentity

        identity = TlsIdentity(authority, certificate, key).for_node(node)
        if identity.node != node:
            note(f"the certificate names this node {identity.node}, but --node says {node}")
        node = identity.node
        server = serve(Agent(node, context.settings), listen, identity, lambda: None)
        reload_in_background(identity)
    else:
        from cw_snapshot.coordinator.node.phases.cleanup import recover_dead_operations

        recover_dead_operations()
    try:
        if user_socket:
            from cw_snapshot.cli import user_service

            user_service.offer(user_socket, context.settings, context.config)
        if standby_dir:
            from cw_snapshot.coordinator.standby.service import serve_standbys, watch_waiting_pods

            serve_standbys(standby_dir, context.settings, node)
            watch_waiting_pods(context.settings)
            _start_prefetching(node, context.settings)
        if server and node and (context.settings.state_dir / RULES_FILE).exists():
            from cw_snapshot.coordinator.slurm.node.service import serve_tasks

            serve_tasks(node, context.settings)
        _start_self_check(node, context.settings, serves_pods=bool(standby_dir))
        expire_in_background(context.settings)
        keep_publishing(context.settings)
        start_missing_watchers(context.settings)
        click.echo("ready")
        stop_requested.wait()
    finally:
        if server:  # Running operations lose their coordinator, so each releases its tree.
            server.stop(grace=None).wait()
