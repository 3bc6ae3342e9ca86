"""Open a TCP connection without a SYN, as a restore does, so that `doctor` can test whether the network
passes it.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from cw_snapshot.coordinator.protocol.messages.topics import FlowEchoAnswer, FlowEchoQuestion
from cw_snapshot.coordinator.settings import Settings

_REPAIR, _REPAIR_QUEUE, _QUEUE_SEQ = 19, 20, 21
_ON, _OFF_IN_SILENCE = 1, -1
_QUEUES = (1, 2)
"""The two queues of a socket in TCP repair mode: TCP_RECV_QUEUE and TCP_SEND_QUEUE. This file's TCP constants
are from linux/tcp.h.
"""
_FIRST_SEQUENCE = 1000


def establish(end: socket.socket, own: Sequence[Any], peer: Sequence[Any]) -> None:
    """Put a new TCP socket into the established state without a handshake, using TCP repair mode. Closing it
    later sends the peer a reset.

    :param own: the local address and port to bind, even if a listener has that port. Empty if the socket
        `end` is already bound.
    :raises OSError: this process lacks CAP_NET_ADMIN, or this machine lacks that address.
    """
    end.setsockopt(socket.IPPROTO_TCP, _REPAIR, _ON)
    for queue in _QUEUES:
        end.setsockopt(socket.IPPROTO_TCP, _REPAIR_QUEUE, queue)
        end.setsockopt(socket.IPPROTO_TCP, _QUEUE_SEQ, _FIRST_SEQUENCE)
    if own:
        end.bind(tuple(own))
    end.connect(tuple(peer))
    end.setsockopt(socket.IPPROTO_TCP, _REPAIR, _OFF_IN_SILENCE)
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def echo(_node: str, _settings: Settings, question: FlowEchoQuestion) -> FlowEchoAnswer:
    """Answer the coordinator's question `flow-echo`: open our end of a TCP connection without a SYN, as a
    restore does, and echo what arrives on it.
    """
    end = socket.socket(socket.AF_INET6 if ":" in question["own"][0] else socket.AF_INET)
    try:
        establish(end, question["own"], question["peer"])
    except OSError as error:
        end.close()
        return {"problem": str(error)}
    end.settimeout(float(question["seconds"]))
    threading.Thread(target=_serve, args=(end,), daemon=True).start()
    return {"problem": ""}


def _serve(end: socket.socket) -> None:
    with end, suppress(OSError):
        while byte := end.recv(1):
            end.sendall(byte)
