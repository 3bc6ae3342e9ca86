"""Jobs whose libcwnccl.so is too old to report the address at which NCCL sets up communicators."""

from __future__ import annotations

from collections import Counter
from ipaddress import ip_address

from cw_snapshot.snapshot.network import socket_peers


def guess_bootstrap_address(pid: int) -> str:
    """Return the address at which a rank has the most listening sockets, or "" if it has none. NCCL keeps
    several there for each communicator.
    """
    listeners = Counter(socket_peers.listening_addresses(pid))
    for address, _count in listeners.most_common():
        if not ip_address(address).is_unspecified:
            return address
    return ""
