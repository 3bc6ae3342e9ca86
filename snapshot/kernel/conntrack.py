"""Making the kernel's connection tracking forget connections, in our network namespace.

A connection that was redirected (:mod:`cw_snapshot.snapshot.network.old_addresses`) stays tracked for days
after it closes (nf_conntrack_tcp_timeout_established). A restored one with the same endpoints, which no
longer needs redirecting, would be a second user of the tracked reply: the kernel then gives it another port
(net/netfilter/nf_nat_core.c, get_unique_tuple), and the other end does not recognize it.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

Ends = tuple[IPv4Address | IPv6Address, int, IPv4Address | IPv6Address, int]
"""Address and port of both endpoints."""

_NOT_TRACKED = (errno.ENOENT, errno.EINVAL)
"""No such connection, or the kernel lacks nf_conntrack_netlink, in which case nothing was redirected."""


_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")


class ConntrackError(Exception):
    """The kernel's error."""


def _tracked() -> int | None:
    """How many connections are tracked in our network namespace (net/netfilter/nf_conntrack_standalone.c);
    None if the kernel does not report it."""
    try:
        return int(_COUNT.read_text())
    except (OSError, ValueError):
        return None


def forget(connections: Iterable[Ends]) -> None:
    """Forget TCP connections, whichever end opened them. Untracked ones are fine. Takes 0.7 ms each.

    :raises ConntrackError: one is still tracked.
    """
    if _tracked() == 0:
        return
    # Takes a quarter of a second to import.
    from pyroute2.netlink.exceptions import NetlinkError
    from pyroute2.netlink.nfnetlink.nfctsocket import NFCTAttrTuple, NFCTSocket

    ends = list(connections)
    for family, version in ((socket.AF_INET, 4), (socket.AF_INET6, 6)):
        wanted = [each for each in ends if each[0].version == version]
        if not wanted:
            continue
        with NFCTSocket(nfgen_family=family) as tracked:
            for source, sport, target, dport in wanted:
                tuple_ = NFCTAttrTuple(
                    family=family,
                    saddr=str(source),
                    daddr=str(target),
                    proto=socket.IPPROTO_TCP,
                    sport=sport,
                    dport=dport,
                )
                # The kernel searches the tuples of both directions, whichever attribute it comes in.
                for each in (tuple_, tuple_.reverse()):
                    try:
                        tracked.entry("del", tuple_orig=each)
                    except NetlinkError as error:
                        if error.code not in _NOT_TRACKED:
                            raise ConntrackError(str(error)) from error
