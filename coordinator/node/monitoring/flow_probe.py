"""Open a TCP connection without a SYN, as a restore does, so that `doctor` and `migrate` can test whether
the network passes it.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import termios
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.containers import ContainerFlowAnswer, ContainerFlowQuestion
from cw_snapshot.coordinator.protocol.messages.topics import FlowEchoAnswer, FlowEchoQuestion
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry
from cw_snapshot.snapshot.network import netns

_REPAIR = 19
_REPAIR_QUEUE = 20
_QUEUE_SEQ = 21
_REPAIR_WINDOW = 29
_ON = 1
_OFF_IN_SILENCE = -1
_QUEUES = (1, 2)
"""The two queues of a socket in TCP repair mode: TCP_RECV_QUEUE and TCP_SEND_QUEUE. This file's TCP constants
are from linux/tcp.h.
"""
_FIRST_SEQUENCE = 1000
_WINDOW_BYTES = 4096
_WINDOW = struct.pack("5I", _FIRST_SEQUENCE, _WINDOW_BYTES, _WINDOW_BYTES, _WINDOW_BYTES, _FIRST_SEQUENCE)
"""A `struct tcp_repair_window`. Without it the window is closed, and the first byte waits for a probe."""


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
    end.setsockopt(socket.IPPROTO_TCP, _REPAIR_WINDOW, _WINDOW)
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
    threading.Thread(target=_echo_bytes, args=(end,), daemon=True).start()
    return {"problem": ""}


def in_container(node: str, settings: Settings, question: ContainerFlowQuestion) -> ContainerFlowAnswer:
    """Answer the question `container-flow`: open one end of such a connection in a container's network, and
    either send a byte or echo. No process enters the container.

    The container is that of the waiting `standby`, or that of the running `tree` if no standby is named. In
    the answer, `problem` says why no test was possible, and `stopped` why the byte did not get through.
    :raises CwError: the tree does not run here.
    """
    job = question["job"]
    standby_key = question["standby"]
    if standby_key:
        targets = (standby.target for standby in StandbyRegistry(settings.state_dir).waiting(job))
        pid = next((target.placeholder.pid for target in targets if target.key == standby_key), 0)
        if not pid:
            return {"problem": f"the container on {node} no longer waits", "stopped": ""}
    else:
        pid = tree_store(settings.state_dir, question["tree"]).running(job).root_pid
    with ExitStack() as cleanup:
        try:
            with netns.network_of(pid):
                family = socket.AF_INET6 if ":" in question["own"][0] else socket.AF_INET
                end = cleanup.enter_context(socket.socket(family))
            establish(end, question["own"], question["peer"])
        except OSError as error:
            return {"problem": f"node {node}: {error}", "stopped": ""}
        if question["sends"]:
            return {"problem": "", "stopped": _why_unacknowledged(end)}
        end.settimeout(deadlines.FLOW_HELD.total_seconds())
        threading.Thread(target=_echo_bytes, args=(end,), daemon=True).start()
        cleanup.pop_all()  # the thread closes the socket
    return {"problem": "", "stopped": ""}


def _why_unacknowledged(end: socket.socket) -> str:
    """Send a byte, and return why the peer does not acknowledge it; "" if it does.

    The peer's kernel does that, however busy its agent is. We count polls and do not read a clock, so a stall
    of this machine does not use up the time.
    """
    try:
        end.sendall(b"?")
    except OSError as error:
        return str(error.strerror)
    for _ in range(deadlines.FLOW_ACK // deadlines.POLL):
        unacknowledged = any(fcntl.ioctl(end, termios.TIOCOUTQ, bytes(4)))  # SIOCOUTQ in tcp(7)
        error_number = end.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error_number:
            return os.strerror(error_number)
        if not unacknowledged:
            return ""
        time.sleep(deadlines.POLL.total_seconds())
    return f"no acknowledgement in {deadlines.FLOW_ACK.total_seconds():g} s"


def _echo_bytes(end: socket.socket) -> None:
    with end, suppress(OSError):
        while byte := end.recv(1):
            end.sendall(byte)
