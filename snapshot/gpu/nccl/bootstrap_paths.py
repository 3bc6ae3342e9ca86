"""Tests over which NICs a job's ranks can reach each other for NCCL's bootstrap: the TCP connections with
which they set up a communicator. It listens and connects as they would, in their network namespace.

Each node opens test listeners (:func:`listening`), tries those of other nodes
(:meth:`BootstrapGroup.reachable_nics`), and tells its ranks which NIC to use (:meth:`BootstrapGroup.bind`).

A *status* is the report of libcwnccl.so, our wrapper of NCCL, about one rank.
"""

from __future__ import annotations

import secrets
import select
import socket
import struct
import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from ipaddress import ip_address

from cw_snapshot.snapshot.gpu.nccl.control import NcclRanks
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network import netns

_DEFAULT_NIC_FILTER = "^lo,docker,virbr"
_RESET = struct.pack("ii", 1, 0)
"""The SO_LINGER value that makes close send a reset, so that no socket stays in TIME_WAIT on a port that a
restore may need.
"""


@dataclass(frozen=True, slots=True)
class BootstrapGroup:
    """The ranks of a tree that share one network namespace and one IP address for setting up NCCL
    communicators. It also holds the listeners that we open in that namespace, to test over which NICs other
    nodes can reach them.
    """

    statuses: Sequence[NcclStatus]
    address: str
    listeners: Mapping[str, tuple[str, int]]
    """The address and port of the socket that we open on each NIC to test whether other nodes can reach it,
    by the NIC's name. The key "" is for the address that NCCL originally chose for its bootstrap, and is
    missing if the node no longer has that address.
    """
    token: str
    """The random text that our test listeners send to whoever connects. It proves that a connection has
    reached this node, and not another machine that has the same address on another network.
    """

    def reachable_nics(self, targets: Mapping[str, tuple[str, int, str]], timeout: timedelta) -> list[str]:
        """Return the names of the NICs over which these ranks can reach another node.

        :param targets: by NIC, the address and port of a test listener on that node, and the random text that
            it must send to prove that it is the right one.
        """

        def answers(nic: str) -> bool:
            address, port, token = targets[nic]
            with suppress(OSError), netns.network_of(self.statuses[0]["pid"]), _socket(address) as connection:
                connection.settimeout(timeout.total_seconds())
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                connection.connect((address, port))
                return bool(connection.recv(len(token)) == token.encode())
            return False

        with ThreadPoolExecutor(max(1, len(targets))) as threads:
            return [
                nic
                for nic, is_reachable in zip(targets, threads.map(answers, targets), strict=True)
                if is_reachable
            ]

    def bind(self, nic: str) -> None:
        """Make these ranks set up their future NCCL communicators over the NIC `nic`; "" means the address
        that NCCL originally chose.
        """
        ranks = NcclRanks(status["pid"] for status in self.statuses)
        ranks.send(f"bind {self.listeners[nic][0]}" if nic else "bind")


@contextmanager
def listening(statuses: Sequence[NcclStatus]) -> Iterator[list[BootstrapGroup]]:
    """Group a tree's ranks by the IP address at which they set up NCCL communicators, and yield the groups.
    Until the block ends, each group has a listener on each NIC, so that other nodes can test which NICs reach
    it. Ranks with a link-local address are left out, since that does not say which NIC it is on.
    """
    groups: dict[tuple[int, str], list[NcclStatus]] = defaultdict(list)
    for status in statuses:
        if not status["comms"]:
            continue
        with suppress(ValueError):  # the rank has no valid address
            address = ip_address(status.get("address", ""))
            if not address.is_link_local:
                groups[procfs.namespace(status["pid"], "net"), str(address)].append(status)
    with ExitStack() as stack:
        yield [_listen(ranks, address, stack) for (_, address), ranks in groups.items()]


def nic_filter(status: NcclStatus) -> str:
    """Return the NICs that a rank may use, in the syntax of NCCL_SOCKET_IFNAME."""
    settings = status["settings"]
    return settings.get("CWSNAP_NET_IFNAME") or settings.get("NCCL_SOCKET_IFNAME") or _DEFAULT_NIC_FILTER


def _listen(statuses: Sequence[NcclStatus], address: str, stack: ExitStack) -> BootstrapGroup:
    token = secrets.token_hex(8)
    listeners = {}
    allowed = nic_filter(statuses[0])
    with netns.network_of(statuses[0]["pid"]):
        addresses_by_nic = {"": address}
        for nic, addresses in netns.addresses().items():
            of_family = [candidate for candidate in addresses if (":" in candidate) == (":" in address)]
            if of_family and netns.matches_ifname(allowed, nic):
                addresses_by_nic[nic] = of_family[0]
        for nic, nic_address in addresses_by_nic.items():
            with suppress(OSError):
                listener = stack.enter_context(_socket(nic_address))
                listener.bind((nic_address, 0))
                listener.listen()
                listener.setblocking(False)
                listeners[nic] = listener

    # Shutting `stop` down makes `stopped` readable, which ends the thread.
    stop, stopped = map(stack.enter_context, socket.socketpair())
    thread = threading.Thread(target=_serve, args=(list(listeners.values()), token, stopped), daemon=True)
    thread.start()
    stack.callback(thread.join)
    stack.callback(stop.shutdown, socket.SHUT_WR)
    return BootstrapGroup(
        statuses, address, {nic: listener.getsockname()[:2] for nic, listener in listeners.items()}, token
    )


def _serve(listeners: Sequence[socket.socket], token: str, stopped: socket.socket) -> None:
    poller = select.poll()
    for sock in (*listeners, stopped):
        poller.register(sock, select.POLLIN)
    while stopped.fileno() not in dict(poller.poll()):
        for listener in listeners:
            with suppress(OSError), listener.accept()[0] as connection:
                connection.send(token.encode())


def _socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
