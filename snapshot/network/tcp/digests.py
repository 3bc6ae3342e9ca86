"""Finds the TCP connections that stay within a job, from a digest of fixed size for each tree. No I/O.

One end of a connection adds a hash of both endpoints to some counters, and the other end subtracts it. So in
the sum of all trees' digests, only the ends without a counterpart are left (docs/internals/tcp.md).

The counters are chosen by the connection's lower port: one for each of its four hexadecimal digits. A
service outside the job usually has that port. So its clients leave the same four counters unbalanced,
however many they are.
"""

from __future__ import annotations

import struct
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable
from hashlib import blake2b

ConnectionEnd = tuple[str, str]
"""The local and the remote ADDRESS:PORT of a socket."""

COUNTERS = 64
_DIGEST = struct.Struct(f"<{COUNTERS}Q")
_MODULUS = 1 << 64


def digest_of(*listings: Iterable[ConnectionEnd]) -> str:
    """Return the digest of one tree.

    :param listings: its connections at different times. An end cancels only one in the same listing.
    """
    sums = [0] * COUNTERS
    for number, listing in enumerate(listings):
        for local, remote in listing:
            text = f"{number} {min(local, remote)} {max(local, remote)}"
            connection_hash = int.from_bytes(blake2b(text.encode(), digest_size=8).digest())
            for counter in _counters_of(local, remote):
                sums[counter] += connection_hash if local < remote else -connection_hash
    return b64encode(_DIGEST.pack(*(total % _MODULUS for total in sums))).decode()


def unbalanced_counters(digests: Iterable[str]) -> list[int]:
    """Return the counters that do not add up to 0 over the digests of all of a job's trees."""
    columns = zip(*(_DIGEST.unpack(b64decode(digest)) for digest in digests), strict=True)
    return [counter for counter, column in enumerate(columns) if sum(column) % _MODULUS]


def is_matched(end: ConnectionEnd, unbalanced: Collection[int]) -> bool:
    """Return whether the digests show that some tree has the other end. If not, it still may have.

    Both ends of a connection get the same answer. So those that remain can be matched among themselves.
    """
    return any(counter not in unbalanced for counter in _counters_of(*end))


def _counters_of(local: str, remote: str) -> tuple[int, ...]:
    local_host, _, local_port = local.rpartition(":")
    remote_host, _, remote_port = remote.rpartition(":")
    # A node's own daemons may have another port on each node, and would unbalance all counters.
    if local_host == remote_host or local_host.startswith("127."):
        return ()
    port = min(int(local_port), int(remote_port))
    # Each hexadecimal digit of the port selects one counter from its own group of 16.
    return port & 15, 16 + (port >> 4 & 15), 32 + (port >> 8 & 15), 48 + (port >> 12)
