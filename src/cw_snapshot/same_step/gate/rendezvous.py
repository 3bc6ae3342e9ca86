"""Connects a rank to its peers for the gate: the barrier before each optimizer step (`step_gate.py`).

The ranks find each other in the key-value store of torch's default process group. A collective would hang the
job if some ranks never joined it.

1. Each rank listens, and writes its address and a secret token to the key `rank/N`.
2. Rank 0 reads them all, and writes each rank's peers to `peers/N`: those for the barrier's rounds, and the
   `next` rank, which keeps a copy of N's journal of steps.
3. Each rank dials its peers, shows their tokens, and accepts the ranks that dial it.

A rank that fails writes its reason to the key `off`, which makes the others give up too.
"""

from __future__ import annotations

import fcntl
import hmac
import json
import os
import socket
import struct
import time
import zlib
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import torch.distributed as dist

from ..plan import failure_domains, neighbours_of_all, nodes_of
from .links import GateOffError, PeerLinks

ZONE_VARIABLE = "CWSNAP_ZONE"
_REVISION = 1
"""The revision of what all ranks' hooks must do alike.

A job that starts during an upgrade has hooks of two releases.
"""
_TOKEN_BYTES = 16
_HELLO = struct.Struct(f"<{_TOKEN_BYTES}sI")
"""A rank's first message: the token of the rank that it has dialled, and its own rank."""
_SECONDS = 30.0
_SECONDS_FOR_A_RANK = 0.01
_HELLO_SECONDS = 2.0
_LONGEST_POLL = 0.25
_SIOCGIFADDR = 0x8915
_IFREQ_ADDRESS = slice(20, 24)
"""Where that ioctl puts the interface's IPv4 address in a `struct ifreq`."""
_DISCARD_PORT = 9


_Address = tuple[str, int, str]
"""A rank's host, port and token."""


class _GateRegistration(TypedDict):
    """The value of `rank/N`. An older hook may leave out `zone` and `revision`."""

    place: tuple[int, int]
    zone: str
    address: _Address
    revision: int


class _PeerAssignment(TypedDict):
    """The value of `peers/N`; see `Peers`. An older hook leaves out `revision`."""

    next: int
    previous: int
    dial: list[tuple[int, _Address]]
    revision: int


class Peers(NamedTuple):
    links: PeerLinks
    next: int
    """The rank that keeps a copy of this rank's journal."""
    previous: int
    """The rank of whose journal this rank keeps a copy."""
    revision: int
    """The lowest `_REVISION` of all ranks. The older release a357bd17 sends none, which counts as 0."""


def distances(world: int) -> list[int]:
    """Return how far ahead a rank's peer is in each round of the gate's barrier."""
    return [1 << power for power in range((world - 1).bit_length())]


class Rendezvous:
    """One rank's side of the rendezvous. All ranks must create theirs at about the same time."""

    def __init__(self, rank: int, world: int) -> None:
        self._rank = rank
        self._world = world
        self._store: Any = dist.distributed_c10d._get_default_store()
        # torchrun's store may outlive the ranks that it restarts. So count this rank's starts, and give each
        # start its own keys.
        start_number = self._store.add(f"cw-snapshot/gate/{world}/starts/{rank}", 1)
        self._prefix = f"cw-snapshot/gate/{world}/{start_number}/"
        self._seconds_left = _SECONDS + _SECONDS_FOR_A_RANK * world

    def connect(self) -> Peers:
        """:raises GateOffError: a rank has not come in time, or can't be reached."""
        try:
            with ExitStack() as on_failure:
                peers = self._connect(on_failure)
                on_failure.pop_all()
                return peers
        except Exception as error:
            why = str(error) if isinstance(error, GateOffError) else f"the ranks can't connect: {error}"
            with suppress(Exception):  # so that the others need not wait for their own deadline
                self._store.set(self._prefix + "off", why)
            raise GateOffError(why) from None

    def _connect(self, on_failure: ExitStack) -> Peers:
        rank = self._rank
        world = self._world
        token = os.urandom(_TOKEN_BYTES)
        host, listener = _listen(self._store, world)
        with listener:
            own_port = listener.getsockname()[1]
            registration = _GateRegistration(
                place=_place(),
                zone=os.environ.get(ZONE_VARIABLE, ""),
                address=(host, own_port, token.hex()),
                revision=_REVISION,
            )
            self._store.set(f"{self._prefix}rank/{rank}", json.dumps(registration))
            if rank == 0:
                self._assign_peers()
            assignment: _PeerAssignment = self._await_key(
                f"peers/{rank}", "rank 0 has not called the optimizer"
            )
            outgoing = self._dial(assignment["dial"], on_failure)
            expected = {assignment["previous"], *((rank - distance) % world for distance in distances(world))}
            incoming = self._accept(listener, token, expected, on_failure)
        return Peers(
            PeerLinks(outgoing, incoming),
            assignment["next"],
            assignment["previous"],
            assignment.get("revision", 0),
        )

    def _dial(
        self, ranks_and_addresses: list[tuple[int, _Address]], on_failure: ExitStack
    ) -> dict[int, socket.socket]:
        """Connect to these peers, and show each its token. Return the connections by rank."""
        outgoing = {}
        for peer_rank, (peer_host, port, peer_token) in ranks_and_addresses:
            link = socket.create_connection((peer_host or _store_host(self._store), port), self._seconds_left)
            outgoing[peer_rank] = on_failure.enter_context(link)
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            link.sendall(_HELLO.pack(bytes.fromhex(peer_token), self._rank))
        return outgoing

    def _assign_peers(self) -> None:
        """On rank 0: wait for all ranks' addresses, and publish whom each rank must dial."""
        world = self._world
        registrations: list[_GateRegistration] = [
            self._await_key(f"rank/{rank}", f"rank {rank} has not called the optimizer")
            for rank in range(world)
        ]
        nodes = nodes_of([peer["place"] for peer in registrations])
        domains = failure_domains(nodes, [peer.get("zone", "") for peer in registrations])
        revision = min(peer.get("revision", 0) for peer in registrations)
        for rank, (next_rank, previous_rank) in enumerate(neighbours_of_all(domains)):
            dialled = {next_rank, *((rank + distance) % world for distance in distances(world))}
            dial = [(peer_rank, registrations[peer_rank]["address"]) for peer_rank in sorted(dialled)]
            assignment = _PeerAssignment(next=next_rank, previous=previous_rank, dial=dial, revision=revision)
            self._store.set(f"{self._prefix}peers/{rank}", json.dumps(assignment))

    def _await_key(self, key: str, why_missing: str) -> Any:
        pause = 0.001
        while not self._store.check([self._prefix + key]):
            self._spend_time_or_raise(pause, why_missing)
            time.sleep(pause)
            pause = min(2 * pause, _LONGEST_POLL)
        return json.loads(self._store.get(self._prefix + key))

    def _accept(
        self, listener: socket.socket, token: bytes, expected: set[int], on_failure: ExitStack
    ) -> dict[int, socket.socket]:
        incoming: dict[int, socket.socket] = {}
        listener.settimeout(_LONGEST_POLL)
        while expected - incoming.keys():
            missing = expected - incoming.keys()
            try:
                link, _ = listener.accept()
            except socket.timeout:
                self._spend_time_or_raise(_LONGEST_POLL, f"rank {min(missing)} has not connected")
                continue
            peer_rank = _authenticated_rank(link, token)
            if peer_rank in missing:
                incoming[peer_rank] = on_failure.enter_context(link)
            else:
                link.close()
                self._spend_time_or_raise(_LONGEST_POLL, f"rank {min(missing)} has not connected")
        return incoming

    def _spend_time_or_raise(self, seconds: float, why_late: str) -> None:
        """Count a wait against the deadline. Raise `GateOffError` if it is over, or a peer has given up.

        No clock is read, so that the time stands still while the process is stopped.
        """
        if self._store.check([self._prefix + "off"]):
            raise GateOffError(self._store.get(self._prefix + "off").decode(errors="replace"))
        self._seconds_left -= seconds
        if self._seconds_left <= 0:
            raise GateOffError(f"{why_late} within {_SECONDS:.0f} s of another rank")


def _authenticated_rank(link: socket.socket, token: bytes) -> int:
    """Return the rank that has dialled us, or -1 if the caller lacks our token.

    Peers send pickles, so a stranger on this connection could run code in the rank.
    """
    hello = b""
    link.settimeout(_HELLO_SECONDS)
    with suppress(OSError, struct.error):
        while len(hello) < _HELLO.size:
            chunk = link.recv(_HELLO.size - len(hello))
            if not chunk:
                break
            hello += chunk
        peer_token, rank = _HELLO.unpack(hello)
        if hmac.compare_digest(peer_token, token):
            return int(rank)
    return -1


def _listen(store: Any, world: int) -> tuple[str, socket.socket]:
    """Return the host under which other ranks reach this rank, and a listener.

    An empty host tells the peers to dial the host of the store.
    """
    for interface in filter(None, os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")):
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            ifreq = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", interface.encode()))
            address = socket.inet_ntoa(ifreq[_IFREQ_ADDRESS])
            return address, socket.create_server((address, 0))

    # Without a chosen interface, use the address from which this machine reaches the store.
    store_host = _store_host(store)
    family, _, _, _, target = socket.getaddrinfo(store_host, _DISCARD_PORT, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)  # this sends nothing, and only chooses the route
        address = probe.getsockname()[0]
    if address.startswith(("127.", "::1")):
        # Debian gives a machine's own name a loopback address. Other machines find it by that name.
        if store_host not in (address, "localhost"):
            return store_host, socket.create_server(("", 0), family=family)
        has_other_machines = os.environ.get("LOCAL_WORLD_SIZE", str(world)) != str(world)
        if has_other_machines:  # they know the store's machine, which is this one, by its real name
            return "", socket.create_server(("", 0), family=family)
    return address, socket.create_server((address, 0), family=family)


def _store_host(store: Any) -> str:
    """Return a host that all ranks reach: that of the store, or without one this machine's name."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return str(getattr(store, "host", "") or os.environ.get("MASTER_ADDR") or socket.gethostname())


def _place() -> tuple[int, int]:
    """Return a number for this rank's machine, and one for its network namespace."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    return zlib.crc32(boot), Path("/proc/self/ns/net").stat().st_ino
