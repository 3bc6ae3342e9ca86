"""Probe the TCP port of an agent that does not answer, to tell a slow or dead agent from an
unreachable node.
"""

from __future__ import annotations

from datetime import timedelta
from enum import Enum

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines

PING = b"cw-ping-1?"
"""The datagram with which `doctor` tests an agent's UDP port."""
PONG = b"cw-ping-1!"
"""The reply. It is not longer than the request, so it can't amplify traffic."""


class ProbeResult(Enum):
    """Whether a TCP connection to an agent's port was accepted, refused or not answered. Each value is a
    sentence about the node, for error messages.
    """

    LISTENS = "it is up, and its agent is slow or stopped"
    REFUSES = "it is up without an agent, and the job may still run there"
    NONE = "it has been unreachable only for a short time"


def probe(address: str, limit: timedelta | None = None) -> ProbeResult:
    """Try a TCP connection to an agent's HOST:PORT, and return whether it was accepted, refused or not
    answered. The node's kernel answers it even if the agent hangs.

    :param limit: replaces `deadlines.PROBE`.
    """
    host, _, port = address.rpartition(":")
    try:
        runtime.try_port(host.strip("[]"), int(port), (limit or deadlines.PROBE).total_seconds())
    except ConnectionRefusedError:
        return ProbeResult.REFUSES
    except (OSError, ValueError):
        return ProbeResult.NONE
    return ProbeResult.LISTENS
