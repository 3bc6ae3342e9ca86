"""The sockets of probes, and cw-prober, which sends and receives on them (native/prober/prober.c has the
formats).

A probe is a UDP packet that tests the network, and a *flow* is the series of probes from one socket to one
NIC of a peer. A *trace* is a probe with a small TTL, which a router answers, as in traceroute. Each prober
has a random *epoch*, by which receivers notice its restart. See docs/internals/probes.md.
"""

from __future__ import annotations

import fcntl
import secrets
import socket
import struct
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv6Address
from typing import NamedTuple

from cw_snapshot._system.launcher import HelperProcess
from cw_snapshot.coordinator.protocol.messages.probes import FlowJson, ProbeStartQuestion
from cw_snapshot.snapshot.native import program

TTL = 64
MUTE = 255
"""In a request: send nothing on this flow."""
FULL_EVERY = 8
"""One probe in so many has the full size of the MTU."""

_RECEIVE_BUFFER = 4 << 20
_SO_RCVBUFFORCE = 33
_SO_TIMESTAMPING = 37
_IP_FREEBIND = 15
_SIOCGIFFLAGS = 0x8913
_IFF_RUNNING = 0x40
_RX_SOFTWARE = 1 << 3
_SOFTWARE = 1 << 4
_TSONLY = 1 << 11
_PMTUDISC_PROBE = 3
"""Never fragment, and ignore what routers say of the path's MTU: a link with a small one must lose probes."""
_IFREQ_FLAGS = struct.Struct("16sH22x")  # name, flags

# The structs of prober.c.
_SETUP = struct.Struct("<IIII")  # after the key: epoch, NICs, flows, probes per tick
_NIC_SETUP = struct.Struct("<iIII")  # receiving socket, first flow, count of flows, next flow
_FLOW_SETUP = struct.Struct("<iII28s")  # sending socket, id, size of a full probe, the peer's sockaddr
_FLOW_REPORT = struct.Struct("<II16s")  # probes sent, TTL of the last answered trace, who has answered it
_ARRIVAL = struct.Struct("<IIIIqq")  # the fields of ReceivedProbe


class _Family(NamedTuple):
    """An IP version's socket options (linux/in.h, linux/in6.h), and the bytes of its IP and UDP `headers`."""

    family: int
    level: int
    headers: int
    ttl: int
    receive_ttl: int
    receive_errors: int
    traffic_class: int
    mtu_discovery: int


_IPV4 = _Family(
    socket.AF_INET,
    socket.IPPROTO_IP,
    headers=28,
    ttl=2,
    receive_ttl=12,
    receive_errors=11,
    traffic_class=1,
    mtu_discovery=10,
)
_IPV6 = _Family(
    socket.AF_INET6,
    socket.IPPROTO_IPV6,
    headers=48,
    ttl=16,
    receive_ttl=51,
    receive_errors=25,
    traffic_class=67,
    mtu_discovery=23,
)


class ReceivedProbe(NamedTuple):
    """A probe with the run's key. Times are nanoseconds of each node's CLOCK_MONOTONIC_RAW, or 0 if
    unknown.
    """

    flow: int
    epoch: int
    number: int
    ttl: int
    previous_sent: int
    received: int


class ProberReport(NamedTuple):
    sent: list[int]
    """For each flow, since the start."""
    hops: dict[int, str]
    """Who has answered the traces of the request before, by the flow's position."""
    drops: list[int]
    """For each NIC, how many packets its socket had no room for, since the start."""
    arrivals: list[ReceivedProbe]
    """Since the last report."""


def has_carrier(nic: str) -> bool:
    """Return whether the NIC exists, is up and has a link."""
    with suppress(OSError), socket.socket() as handle:
        answer = fcntl.ioctl(handle, _SIOCGIFFLAGS, _IFREQ_FLAGS.pack(nic.encode(), 0))
        _, flags = _IFREQ_FLAGS.unpack(answer)
        return bool(flags & _IFF_RUNNING)
    return False


def _family(address: str) -> _Family:
    return _IPV6 if ":" in address else _IPV4


def _bound(nic: str, address: str, port: int, options: Sequence[tuple[int, int, int]]) -> socket.socket:
    with ExitStack() as on_failure:
        endpoint = on_failure.enter_context(socket.socket(_family(address).family, socket.SOCK_DGRAM))
        endpoint.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, nic.encode())
        # A NIC that has lost its address is probed all the same, and so found dead.
        for option in (*options, (socket.IPPROTO_IP, _IP_FREEBIND, 1)):
            endpoint.setsockopt(*option)
        endpoint.bind((address.partition("/")[0], port))
        on_failure.pop_all()
    return endpoint


def open_receiver(nic: str, address: str, port: int = 0) -> socket.socket:
    """Return the socket on which all probes to a NIC arrive."""
    family = _family(address)
    timestamps = (socket.SOL_SOCKET, _SO_TIMESTAMPING, _RX_SOFTWARE | _SOFTWARE)
    buffer_size = (socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
    receiver = _bound(nic, address, port, [timestamps, buffer_size, (family.level, family.receive_ttl, 1)])
    with suppress(PermissionError):
        receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
    return receiver


def _open_sender(nic: str, address: str, dscp: int) -> socket.socket:
    """Return a flow's socket. Its port, which the kernel chooses, decides the route."""
    family = _family(address)
    options = [
        (socket.SOL_SOCKET, _SO_TIMESTAMPING, _SOFTWARE | _TSONLY),
        (family.level, family.ttl, TTL),
        (family.level, family.receive_errors, 1),
        (family.level, family.traffic_class, dscp << 2),  # the two lowest bits are ECN's
        (family.level, family.mtu_discovery, _PMTUDISC_PROBE),
    ]
    return _bound(nic, address, 0, options)


def _flow_setup(sender: socket.socket, flow: FlowJson) -> bytes:
    family = _family(flow["address"])
    address = socket.inet_pton(family.family, flow["address"])
    flow_info = bytes(4) if family is _IPV6 else b""  # only a sockaddr_in6 has this field
    sockaddr = struct.pack("<H", family.family) + flow["port"].to_bytes(2) + flow_info + address
    full_size = min(flow["mtu"], 0xFFFF) - family.headers
    return _FLOW_SETUP.pack(sender.fileno(), flow["id"], full_size, sockaddr)


class Prober:
    """A running cw-prober. Flows are in the order of the plan's NICs, and `receivers` has a socket for each
    NIC.
    """

    def __init__(self, plan: ProbeStartQuestion, receivers: Sequence[socket.socket]) -> None:
        self.epoch = 1 + secrets.randbelow(1 << 31)
        nics = []
        flows = list[bytes]()
        descriptors = [receiver.fileno() for receiver in receivers]
        with ExitStack() as senders:
            for nic, receiver in zip(plan["nics"], receivers, strict=True):
                nics.append(_NIC_SETUP.pack(receiver.fileno(), len(flows), len(nic["flows"]), 0))
                for flow in nic["flows"]:
                    sender = senders.enter_context(_open_sender(nic["name"], nic["address"], plan["dscp"]))
                    flows.append(_flow_setup(sender, flow))
                    descriptors.append(sender.fileno())
            self._process = HelperProcess("cw-prober", [program("cw-prober")], fds=descriptors)
        self._nics = len(nics)
        self._flows = len(flows)
        self._traced: dict[int, int] = {}
        """The TTLs that the last request has traced, by the flow's position."""
        counts = _SETUP.pack(self.epoch, self._nics, self._flows, plan["per_tick"])
        self._write(b"".join([bytes.fromhex(plan["key"]), counts, *nics, *flows]))

    def ask(self, request: bytes) -> ProberReport:
        """Return what has happened up to now. Raises OSError if the prober has ended.

        :param request: for each flow 0, `MUTE`, or a TTL with which to trace it once.
        """
        self._write(request)
        (count,) = struct.unpack("<I", self._read(4))
        flows = list(_FLOW_REPORT.iter_unpack(self._read(self._flows * _FLOW_REPORT.size)))
        drops = struct.unpack(f"<{self._nics}I", self._read(4 * self._nics))
        arrivals = list(map(ReceivedProbe._make, _ARRIVAL.iter_unpack(self._read(count * _ARRIVAL.size))))

        hops = {}
        for position, traced_ttl in self._traced.items():
            _, answered_ttl, packed_address = flows[position]
            if answered_ttl == traced_ttl:
                hop = IPv6Address(packed_address)
                hops[position] = str(hop.ipv4_mapped or hop)
        self._traced = {position: ttl for position, ttl in enumerate(request) if 0 < ttl < MUTE}
        return ProberReport([sent for sent, _, _ in flows], hops, list(drops), arrivals)

    def kill(self) -> None:
        """Make `ask` fail, from any thread."""
        self._process.kill()

    def close(self) -> None:
        self._process.end()

    def _write(self, data: bytes) -> None:
        self._process.stdin.write(data)
        self._process.stdin.flush()

    def _read(self, size: int) -> bytes:
        data = self._process.stdout.read(size)
        if len(data) < size:
            raise BrokenPipeError("cw-prober has ended")
        return data
