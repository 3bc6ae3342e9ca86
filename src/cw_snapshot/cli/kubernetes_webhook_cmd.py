"""`cw-snapshot kubernetes-webhook`: wraps pods where Kubernetes has no MutatingAdmissionPolicy."""

from __future__ import annotations

import signal
import socket
import sys
from pathlib import Path

import click

from cw_snapshot.cli.base.command import command
from cw_snapshot.cli.base.path_option import GivenPath


@command("kubernetes-webhook")
@click.option(
    "--port", required=True, type=click.IntRange(1, 65535), metavar="PORT", help="Listen on this TCP port."
)
@click.option(
    "--save-seconds",
    required=True,
    type=click.IntRange(1),
    metavar="N",
    help="Add this many seconds to the grace period of each pod.",
)
@click.option(
    "--steering-dir",
    type=GivenPath(),
    metavar="DIR",
    help="Steer the pods of saved jobs to nodes that can restore them, using the ConfigMap that is mounted "
    "here.",
)
@click.argument("folder", type=GivenPath())
def kubernetes_webhook_command(port: int, save_seconds: int, steering_dir: Path | None, folder: Path) -> None:
    """Wrap new pods in cw-standby, as an admission webhook that uses FOLDER/tls.crt and FOLDER/tls.key.

    The chart runs this command, until SIGTERM. The webhook never rejects a pod. --json has no effect.

    \b
    cw-snapshot kubernetes-webhook --port 10250 --save-seconds 300 /certificate
    """
    from cw_snapshot.coordinator.kubernetes.admission.webhook import serve_webhook

    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with socket.create_server(("", port), family=family, dualstack_ipv6=has_ipv6) as listener:
        serve_webhook(listener, folder, save_seconds, steering_dir)
