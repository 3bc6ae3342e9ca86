"""`cw-snapshot agent`: the daemon of a node."""

from __future__ import annotations

import signal
import threading
from pathlib import Path

import click

from cw_snapshot.cli.command import Context, command, settings_options
from cw_snapshot.cli.given_path import GivenPath
from cw_snapshot.errors import ExitCode

_file = GivenPath()


@command("agent", ExitCode.REFUSED)
@settings_options("threads", "limit_memory")
@click.option("--node", required=True, help="This node's name in the cluster and in its certificate.")
@click.option("--listen", required=True, metavar="HOST:PORT", help="Address to listen on.")
@click.option("--authority", required=True, type=_file, help="The cluster's CA certificate.")
@click.option("--certificate", required=True, type=_file, help="Certificate of this node.")
@click.option("--key", required=True, type=_file, help="Private key of this node.")
def agent_command(
    context: Context, node: str, listen: str, authority: Path, certificate: Path, key: Path
) -> None:
    """Serve the coordinator on this node, until SIGTERM.

    The agent requires mutual TLS and accepts only callers with a certificate for cw-snapshot-coordinator. It
    prints `ready` once it is listening.
    """
    from cw_snapshot.coordinator.node.agent import Agent, serve
    from cw_snapshot.coordinator.protocol.tls import Identity

    context.store()
    context.only_report()
    ended = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: ended.set())
    server = serve(
        Agent(node, context.settings),
        listen,
        Identity(authority, certificate, key),
        lambda: click.echo("ready"),
    )
    ended.wait()
    # Running operations lose their coordinator, so each releases its tree.
    server.stop(grace=None).wait()
