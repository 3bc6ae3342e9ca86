"""Testing the paths over which NCCL's ranks meet: listening and connecting as they do, in their network."""

from __future__ import annotations

import secrets
import select
import socket
import struct
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from ipaddress import ip_address
from typing import Any

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network import netns, socket_peers
from cw_snapshot.snapshot.network.nccl.control import NcclRanks, NcclStatus, settings_of

_DEFAULT_NIC_FILTER = "^lo,docker,virbr"
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER: no socket stays in TIME_WAIT, on a port that a restore may need."""


@dataclass(frozen=True, slots=True)
class BootstrapGroup:
    """Ranks that have one network namespace and one bootstrap address."""

    statuses: Sequence[NcclStatus]
    address: str
    listeners: Mapping[str, tuple[str, int]]
    """By NIC; that at `address` has the empty name, and is missing if the address is gone."""
    token: str
    """What the listeners say: on another NIC, an address may be another machine's too."""

    def to_json(self) -> dict[str, Any]:
        return {
            "comms": sorted({comm["id"] for status in self.statuses for comm in status["comms"]}),
            "address": self.address,
            "listeners": self.listeners,
            "token": self.token,
            "binds": all("address" in status for status in self.statuses),
        }

    def reachable_nics(self, targets: Mapping[str, Sequence[Any]], patience: timedelta) -> list[str]:
        """The NICs whose target answers: an address, a port and a token."""

        def answers(nic: str) -> bool:
            address, port, token = targets[nic]
            with suppress(OSError), netns.network_of(self.statuses[0]["pid"]), _socket(address) as call:
                call.settimeout(patience.total_seconds())
                call.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                call.connect((address, port))
                return bool(call.recv(len(token)) == token.encode())
            return False

        with ThreadPoolExecutor(max(1, len(targets))) as threads:
            return [nic for nic, good in zip(targets, threads.map(answers, targets), strict=True) if good]

    def bind(self, nic: str) -> None:
        """From now on the ranks' new communicators listen there."""
        ranks = NcclRanks(status["pid"] for status in self.statuses if "address" in status)
        ranks.send(f"bind {self.listeners[nic][0]}" if nic else "bind")


@contextmanager
def listening(statuses: Sequence[NcclStatus]) -> Iterator[list[BootstrapGroup]]:
    """The sites of a tree. Ranks with a link-local address are in none: it means nothing without its NIC."""
    alike: dict[tuple[int, str], list[NcclStatus]] = defaultdict(list)
    for status in statuses:
        with suppress(ValueError):
            if status["comms"] and not (address := ip_address(_bootstrap_address(status))).is_link_local:
                alike[procfs.namespace(status["pid"], "net"), str(address)].append(status)
    with ExitStack() as stack:
        yield [_listen(ranks, address, stack) for (_, address), ranks in alike.items()]


def _bootstrap_address(status: NcclStatus) -> str:
    """An older library doesn't tell. But NCCL keeps several listeners there for each communicator."""
    if "address" in status:
        return str(status["address"])
    found = Counter(socket_peers.listening_addresses(status["pid"]))
    return next((a for a, _ in found.most_common() if not ip_address(a).is_unspecified), "")


def _listen(statuses: Sequence[NcclStatus], address: str, stack: ExitStack) -> BootstrapGroup:
    settings, token, doors = settings_of(statuses[0]), secrets.token_hex(8), {}
    allowed = settings.get("CWSNAP_NET_IFNAME") or settings.get("NCCL_SOCKET_IFNAME") or _DEFAULT_NIC_FILTER
    with netns.network_of(statuses[0]["pid"]):
        wanted = {"": address}
        for nic, addresses in netns.addresses().items():
            of_family = [one for one in addresses if (":" in one) == (":" in address)]
            if of_family and netns.matches_ifname(allowed, nic):
                wanted[nic] = of_family[0]
        for nic, one in wanted.items():
            with suppress(OSError):
                door = stack.enter_context(_socket(one))
                door.bind((one, 0))
                door.listen()
                door.setblocking(False)
                doors[nic] = door
    stop, stopped = map(stack.enter_context, socket.socketpair())
    thread = threading.Thread(target=_serve, args=(list(doors.values()), token, stopped), daemon=True)
    thread.start()
    stack.callback(thread.join)
    stack.callback(stop.shutdown, socket.SHUT_WR)
    return BootstrapGroup(
        statuses, address, {nic: door.getsockname()[:2] for nic, door in doors.items()}, token
    )


def _serve(doors: Sequence[socket.socket], token: str, stopped: socket.socket) -> None:
    waiting = select.poll()
    for one in (*doors, stopped):
        waiting.register(one, select.POLLIN)
    while stopped.fileno() not in dict(waiting.poll()):
        for door in doors:
            with suppress(OSError), door.accept()[0] as call:
                call.send(token.encode())


def _socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
