"""The sockets of probes, and cw-prober, which sends and receives on them (native/prober/prober.c has the
formats).
"""

from __future__ import annotations

import fcntl
import secrets
import socket
import struct
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv6Address
from typing import NamedTuple

from cw_snapshot.coordinator.protocol.messages.probes import FlowJson, ProbeStartQuestion
from cw_snapshot.snapshot.native import program

TTL = 64
MUTE = 255
"""In a request: send nothing on this flow."""
FULL_EVERY = 8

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
_FLOW_REPORT = struct.Struct("<II16s")
_ARRIVAL = struct.Struct("<IIIIqq")


class _Family(NamedTuple):
    """The numbers of linux/in.h or linux/in6.h."""

    family: int
    level: int
    headers: int
    ttl: int
    receive_ttl: int
    receive_errors: int
    traffic_class: int
    mtu_discovery: int


_IPV4 = _Family(socket.AF_INET, socket.IPPROTO_IP, 28, 2, 12, 11, 1, 10)
_IPV6 = _Family(socket.AF_INET6, socket.IPPROTO_IPV6, 48, 16, 51, 25, 67, 23)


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
        answer = fcntl.ioctl(handle, _SIOCGIFFLAGS, struct.pack("16s24x", nic.encode()))
        return bool(struct.unpack_from("H", answer, 16)[0] & _IFF_RUNNING)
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
    options = {family.ttl: TTL, family.receive_errors: 1, family.traffic_class: dscp << 2}
    options[family.mtu_discovery] = _PMTUDISC_PROBE
    timestamps = (socket.SOL_SOCKET, _SO_TIMESTAMPING, _SOFTWARE | _TSONLY)
    return _bound(nic, address, 0, [timestamps, *((family.level, *option) for option in options.items())])


def _flow_setup(sender: socket.socket, flow: FlowJson) -> bytes:
    family = _family(flow["address"])
    address = socket.inet_pton(family.family, flow["address"])
    peer = (
        struct.pack("<H", family.family) + flow["port"].to_bytes(2) + bytes(4 * (family is _IPV6)) + address
    )
    return struct.pack(
        "<iII28s", sender.fileno(), flow["id"], min(flow["mtu"], 0xFFFF) - family.headers, peer
    )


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
                nics.append(struct.pack("<iIII", receiver.fileno(), len(flows), len(nic["flows"]), 0))
                for flow in nic["flows"]:
                    sender = senders.enter_context(_open_sender(nic["name"], nic["address"], plan["dscp"]))
                    flows.append(_flow_setup(sender, flow))
                    descriptors.append(sender.fileno())
            pipe = subprocess.PIPE
            self._process = subprocess.Popen(
                [program("cw-prober")], stdin=pipe, stdout=pipe, pass_fds=descriptors
            )
        self._nics = len(nics)
        self._flows = len(flows)
        self._traced: dict[int, int] = {}
        counts = struct.pack("<IIII", self.epoch, self._nics, self._flows, plan["per_tick"])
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
        traced = {at: IPv6Address(flows[at][2]) for at, ttl in self._traced.items() if flows[at][1] == ttl}
        self._traced = {at: ttl for at, ttl in enumerate(request) if 0 < ttl < MUTE}
        hops = {at: str(hop.ipv4_mapped or hop) for at, hop in traced.items()}
        return ProberReport([sent for sent, _, _ in flows], hops, list(drops), arrivals)

    def kill(self) -> None:
        """Make `ask` fail, from any thread."""
        self._process.kill()

    def close(self) -> None:
        with suppress(BrokenPipeError), self._process:
            self.kill()

    def _write(self, data: bytes) -> None:
        assert self._process.stdin
        self._process.stdin.write(data)
        self._process.stdin.flush()

    def _read(self, size: int) -> bytes:
        assert self._process.stdout
        data = self._process.stdout.read(size)
        if len(data) < size:
            raise BrokenPipeError("cw-prober has ended")
        return data
