"""Querying and clearing the kernel's connection tracking in our network namespace.

When a job moves to new addresses, we redirect its connections with NAT
(:mod:`cw_snapshot.snapshot.network.translation.old_addresses`). The kernel tracks such a connection for days
after it closes (nf_conntrack_tcp_timeout_established). If the connection is later restored without NAT, its
replies clash with that stale entry. The kernel then changes its port (net/netfilter/nf_nat_core.c,
get_unique_tuple), and the other end does not recognize it. So stale entries must be deleted.

We speak netlink directly, because this runs for each connection during a pause, and pyroute2 takes 0.7 ms a
request.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import threading
from collections.abc import Collection, Iterable, Iterator
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

from cw_snapshot.snapshot.kernel.net import nft
from cw_snapshot.snapshot.kernel.net.netlink import (
    ATTRIBUTE,
    NESTED,
    REQUEST_ALL,
    REQUEST_WITH_ACK,
    attributes,
)

Endpoints = tuple[IPv4Address | IPv6Address, int, IPv4Address | IPv6Address, int]
"""The two ends of a connection: source address, source port, destination address and destination port."""

_NOT_TRACKED = (errno.ENOENT, errno.EINVAL)
"""The errnos of a conntrack request that we treat as "this connection is not tracked". ENOENT says just that.
EINVAL means that the kernel lacks nf_conntrack_netlink; then we have redirected no connection with NAT, so
there is no entry of ours to find.
"""

# linux/netlink.h and linux/netfilter/nfnetlink_conntrack.h
_HEADER = struct.Struct("=IHHIIB3x")
_ERROR_CODE = struct.Struct("=16xi")
# Types of messages.
_ERROR = 2
_DONE = 3
_GET = 0x101
_DELETE = 0x102
# An entry's attributes: a tuple for each direction.
_ORIGINAL = 1
_REPLY = 2
# A tuple's attributes.
_ADDRESSES = 1
_PORTS = 2
# Within _ADDRESSES. The destination's number is the source's plus 1.
_V4_SOURCE = 1
_V6_SOURCE = 3
# Within _PORTS.
_PROTOCOL = 1
_SPORT = 2
_DPORT = 3

_lock = threading.Lock()
_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")


class ConntrackError(Exception):
    """The kernel refused a conntrack request."""


def _tracked_count() -> int | None:
    """Return how many connections are tracked in our network namespace
    (net/netfilter/nf_conntrack_standalone.c); None if the kernel does not report it.
    """
    try:
        return int(_COUNT.read_text())
    except (OSError, ValueError):
        return None


def forget(connections: Iterable[Endpoints]) -> None:
    """Delete the tracking entries of TCP connections, whichever end opened them. Untracked ones are skipped.

    :raises ConntrackError: one is still tracked.
    """
    if _tracked_count() == 0:
        return
    for ends in connections:
        _exchange(_DELETE, socket.IPPROTO_TCP, ends)
        _exchange(_DELETE, socket.IPPROTO_TCP, reverse(ends))


def forget_by_replies(replies: Iterable[Endpoints]) -> None:
    """Delete the tracking entries of the TCP connections whose replies have these ends.

    Unlike :func:`forget`, this spares a newer connection that has the same ports but leads elsewhere. So it
    is safe while the job runs.

    :raises ConntrackError: one is still tracked.
    """
    for ends in replies:
        _exchange(_DELETE, socket.IPPROTO_TCP, ends)


def forget_leading_to(addresses: Collection[str], connections: Iterable[Endpoints]) -> None:
    """Delete the tracking entries of those `connections` that, after NAT, go to one of `addresses`.

    :raises ConntrackError: one is still tracked.
    """
    if _tracked_count() == 0:
        return
    for ends in connections:
        reply = _tracked_reply(socket.IPPROTO_TCP, ends)
        if reply and str(reply[0]) in addresses:
            _exchange(_DELETE, socket.IPPROTO_TCP, ends)


def forget_datagrams(ports: Collection[tuple[str, int]]) -> None:
    """Delete the tracking entries of UDP flows with an end at one of these addresses and ports, because new
    NAT rules skip tracked flows.

    :raises ConntrackError: one is still tracked.
    """
    for ends in tracked_at(socket.IPPROTO_UDP, ports):
        _exchange(_DELETE, socket.IPPROTO_UDP, ends)


def tracked_at(protocol: int, ports: Collection[tuple[str, int]]) -> list[Endpoints]:
    """Return the flows that, before any NAT, have an end at one of these addresses and ports.

    :raises ConntrackError: the kernel does not tell.
    """
    if not ports:
        return []
    matching = []
    for original, _ in flows(protocol):
        source, source_port, target, target_port = original
        if (str(source), source_port) in ports or (str(target), target_port) in ports:
            matching.append(original)
    return matching


def flows(protocol: int) -> list[tuple[Endpoints, Endpoints]]:
    """Return the ends of every tracked flow's first packet before any NAT, and those of its replies.

    :raises ConntrackError: the kernel does not tell.
    """
    if _tracked_count() == 0:
        return []
    try:
        return [
            (_ends(entry[_ORIGINAL]), _ends(entry[_REPLY]))
            for entry in _entries()
            if _protocol_of(entry) == protocol
        ]
    except OSError as error:
        raise ConntrackError(error.strerror) from error


def _protocol_of(entry: dict[int, bytes]) -> int:
    original = attributes(entry[_ORIGINAL])
    return attributes(original[_PORTS])[_PROTOCOL][0]


def _entries() -> Iterator[dict[int, bytes]]:
    """Yield the attributes of every tracked flow."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, nft.NETLINK_NETFILTER) as sock:
        sock.send(_HEADER.pack(_HEADER.size, _GET, REQUEST_ALL, 0, 0, socket.AF_UNSPEC))
        while unparsed := sock.recv(1 << 16):
            while unparsed:
                length, kind, *_ = _HEADER.unpack_from(unparsed)
                if kind in (_DONE, _ERROR):
                    return
                yield attributes(unparsed[_HEADER.size : length])
                unparsed = unparsed[length:]


def reply_endpoints(protocol: int, packets: Endpoints) -> Endpoints:
    """Given the source and destination that a connection's packets have before NAT, return the source and
    destination of the replies as the remote end sends them. For an untracked connection, that is `packets`
    reversed.

    :raises ConntrackError: the kernel refused the query.
    """
    reply = _tracked_reply(protocol, packets) if _tracked_count() != 0 else None
    return reply or reverse(packets)


def _tracked_reply(protocol: int, packets: Endpoints) -> Endpoints | None:
    entry = attributes(_exchange(_GET, protocol, packets))
    if not entry:
        return None
    original = _ends(entry[_ORIGINAL])
    reply = _ends(entry[_REPLY])
    # If the first tracked packet came from the remote end, our packets are the entry's replies.
    return reply if original == packets else original


def reverse(ends: Endpoints) -> Endpoints:
    """Return the endpoints with source and destination swapped."""
    source, source_port, target, target_port = ends
    return target, target_port, source, source_port


def _attribute(kind: int, *parts: bytes) -> bytes:
    payload = b"".join(parts)
    return ATTRIBUTE.pack(ATTRIBUTE.size + len(payload), kind) + payload + bytes(-len(payload) % 4)


def _ends(tuple_attribute: bytes) -> Endpoints:
    parts = attributes(tuple_attribute)
    source, target = (ip_address(raw) for _, raw in sorted(attributes(parts[_ADDRESSES]).items()))
    ports = attributes(parts[_PORTS])
    return source, int.from_bytes(ports[_SPORT], "big"), target, int.from_bytes(ports[_DPORT], "big")


def _request(verb: int, protocol: int, ends: Endpoints) -> bytes:
    source, sport, target, dport = ends
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    source_kind = _V4_SOURCE if source.version == 4 else _V6_SOURCE
    addresses = _attribute(source_kind, source.packed), _attribute(source_kind + 1, target.packed)
    ports = _attribute(_SPORT, sport.to_bytes(2, "big")), _attribute(_DPORT, dport.to_bytes(2, "big"))
    # The kernel searches the tuples of both directions, whichever attribute it comes in.
    body = _attribute(
        _ORIGINAL | NESTED,
        _attribute(_ADDRESSES | NESTED, *addresses),
        _attribute(_PORTS | NESTED, _attribute(_PROTOCOL, bytes([protocol])), *ports),
    )
    return _HEADER.pack(_HEADER.size + len(body), verb, REQUEST_WITH_ACK, 0, 0, family) + body


@lru_cache(maxsize=1)
def _socket(_pid: int, _network: int) -> int:
    """Return a netlink descriptor for conntrack requests. It stays open, because closing it is slow after a
    change of nftables. The parameters serve only to cache one for each process and network namespace.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, nft.NETLINK_NETFILTER) as sock:
        sock.setblocking(True)
        return sock.detach()


def _exchange(verb: int, protocol: int, ends: Endpoints) -> bytes:
    """Send the kernel one conntrack request (get or delete) about the connection `ends`. Return the netlink
    attributes of the answer, unparsed; empty if it has none, or the connection is not tracked.
    """
    answer = b""
    try:
        with _lock:
            fd = _socket(os.getpid(), nft.network_namespace())
            os.write(fd, _request(verb, protocol, ends))
            while True:
                message = os.read(fd, 1 << 13)
                _, kind, *_ = _HEADER.unpack_from(message)
                if kind == _ERROR:  # also the acknowledgement, whose code is 0
                    break
                answer = message[_HEADER.size :]
    except OSError as error:
        raise ConntrackError(error.strerror) from error
    code = -_ERROR_CODE.unpack_from(message)[0]
    if code and code not in _NOT_TRACKED:
        raise ConntrackError(os.strerror(code))
    return answer
