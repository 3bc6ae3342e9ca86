"""Rewrites the IP addresses of the sockets in a skeleton when the job is restored on different nodes.

criu keeps addresses only in its image files.img; the images with the connections' queued data have none. An
address is stored as 32-bit words of network-order bytes read in host order: one for IPv4, four for IPv6
(images/sk-inet.proto, criu/sk-inet.c).
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from cw_snapshot.snapshot.criu import images

Address = IPv4Address | IPv6Address
_WORD = struct.Struct("=I")


class AddressMap:
    """Maps one tree's IP addresses from the nodes on which the job was taken to those on which it is
    restored.

    :param own: maps each address of the tree's old node to one of its new node.
    :param peers: maps the old addresses of all the job's nodes to new ones.
    :param endpoints: maps an old `ADDRESS:PORT` to its new address, and overrides `peers`. It is needed if
        trees that shared a node are now apart, so that their old address has several successors.
    """

    def __init__(
        self,
        own: Mapping[str, str],
        peers: Mapping[str, str] | None = None,
        endpoints: Mapping[str, str] | None = None,
    ) -> None:
        self._own = _parsed(own)
        self._peers = self._own if peers is None else _parsed(peers)
        self._endpoints: dict[tuple[Address, int], Address] = {}
        for old_endpoint, new_address in (endpoints or {}).items():
            host, _, port = old_endpoint.rpartition(":")
            key = (ipaddress.ip_address(host), int(port))
            self._endpoints[key] = ipaddress.ip_address(new_address)

    def source(self, address: Address) -> Address:
        """Return the address that replaces a socket's old local address on the tree's new node. An address
        without a replacement is returned as it is.
        """
        ipv4 = _mapped_ipv4(address)
        if ipv4 is not None:
            return _as_mapped_ipv6(self.source(ipv4))
        return self._own.get(address, address)

    def target(self, address: Address, port: int) -> Address:
        """Return the address at which a connection's peer is after the restore, given its old address and
        port. An address without a replacement is returned as it is.
        """
        ipv4 = _mapped_ipv4(address)
        if ipv4 is not None:
            return _as_mapped_ipv6(self.target(ipv4, port))
        by_endpoint = self._endpoints.get((address, port))
        return by_endpoint if by_endpoint is not None else self._peers.get(address, address)

    def source_text(self, endpoint: str) -> str:
        """Return a socket's local endpoint, written as ADDRESS:PORT, with the old node's address replaced by
        the new node's.
        """
        host, _, port = endpoint.rpartition(":")
        try:
            return f"{self.source(ipaddress.ip_address(host))}:{port}"
        except ValueError:
            return endpoint

    def target_text(self, endpoint: str) -> str:
        """Return a connection's remote endpoint, written as ADDRESS:PORT, with the peer's old address
        replaced by the one that it has after the restore.
        """
        host, _, port = endpoint.rpartition(":")
        try:
            return f"{self.target(ipaddress.ip_address(host), int(port))}:{port}"
        except ValueError:
            return endpoint

    @property
    def changes(self) -> bool:
        """Whether any of the tree's or its peers' addresses changes, so that the sockets need rewriting."""
        tables = (self._own, self._peers)
        return any(old != new for table in tables for old, new in table.items()) or bool(self._endpoints)


def _parsed(table: Mapping[str, str]) -> dict[Address, Address]:
    return {ipaddress.ip_address(old): ipaddress.ip_address(new) for old, new in table.items()}


def _mapped_ipv4(address: Address) -> IPv4Address | None:
    """Return the IPv4 address inside an IPv4-mapped IPv6 address (::ffff:10.0.0.1), or None."""
    return address.ipv4_mapped if isinstance(address, IPv6Address) else None


def unmapped(address: Address) -> Address:
    """Return an address as it appears in packets: a dual-stack socket may hold an IPv4 address inside an IPv6
    one.
    """
    return _mapped_ipv4(address) or address


def _as_mapped_ipv6(address: Address) -> IPv6Address:
    return IPv6Address(f"::ffff:{address}")


def to_words(address: Address) -> list[int]:
    """Encode an IP address as criu's images store it: a list of 32-bit words, one for IPv4 and four
    for IPv6.
    """
    return [word for (word,) in _WORD.iter_unpack(address.packed)]


def from_words(words: Sequence[int]) -> Address | None:
    """Decode an IP address from the 32-bit words in criu's images; None if there is none, as for a socket
    that was never bound.
    """
    packed = b"".join(_WORD.pack(word) for word in words)
    if len(packed) == 4:
        return IPv4Address(packed)
    return IPv6Address(packed) if len(packed) == 16 else None


def rewrite(folder: Path, table: AddressMap) -> int:
    """Give every socket of a skeleton its new addresses. Returns how many sockets changed."""
    if not table.changes:
        return 0
    path = folder / "files.img"
    entries = images.load(path, "fdinfo", "file_entry")
    changed = 0
    for entry in entries:
        if entry.HasField("isk"):  # an IPv4 or IPv6 socket
            before = entry.isk.SerializeToString()
            source = from_words(entry.isk.src_addr)
            target = from_words(entry.isk.dst_addr)
            if source is not None:
                entry.isk.src_addr[:] = to_words(table.source(source))
            if target is not None:
                entry.isk.dst_addr[:] = to_words(table.target(target, entry.isk.dst_port))
            if entry.isk.SerializeToString() != before:
                changed += 1
    if changed:
        images.store(path, entries)
    return changed


def pair_addresses(old: Sequence[str], new: Sequence[str]) -> dict[str, str]:
    """Return a dict from an interface's addresses at the take to those that replace them in a restore. One
    that is still there stays. The others are paired in order within each IP version, and those left over are
    omitted.
    """
    # With IPVS, every Kubernetes node has the addresses of all Services, each node in another order.
    kept = set(new)
    table = {address: address for address in old if address in kept}
    # A colon tells the version: parsing all addresses of a large job would take seconds.
    for is_ipv6 in (False, True):
        old_of_version = [text for text in old if (":" in text) == is_ipv6 and text not in kept]
        new_of_version = [text for text in new if (":" in text) == is_ipv6 and text not in table]
        table |= dict(zip(old_of_version, new_of_version, strict=False))
    return table
