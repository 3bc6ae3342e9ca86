"""Enters the network namespace of another process, and lists the addresses of the current one."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from cw_snapshot.snapshot.kernel.namespaces import in_namespace
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError
from cw_snapshot.snapshot.native import tool

NODE_NETWORK = PROC / "1/ns/net"
"""The node's network namespace. An agent's pod has `hostPID`, so pid 1 is the node's."""


@contextmanager
def network_of(pid: int) -> Iterator[None]:
    """Put the calling thread, and the programs that it starts, into the network namespace of a process.

    :raises ProcessGoneError: it has exited.
    """
    try:
        namespace = (PROC / str(pid) / "ns/net").open("rb")
    except (FileNotFoundError, ProcessLookupError) as error:
        raise ProcessGoneError(pid=pid) from error
    with namespace, network_at(PROC / f"self/fd/{namespace.fileno()}"):
        yield


@contextmanager
def network_numbered(inode: int, likely: Iterable[int]) -> Iterator[bool]:
    """Put the calling thread into the network namespace with this inode, and yield whether it still has a
    process. It serves those who clean up after a tree, which may have ended while its container lives on.

    :param likely: the pids to try before all others.
    """
    with ExitStack() as stack:
        namespace = _open_numbered(inode, likely)
        if namespace:
            stack.enter_context(namespace)
            stack.enter_context(network_at(PROC / f"self/fd/{namespace.fileno()}"))
        yield namespace is not None


def _open_numbered(inode: int, likely: Iterable[int]) -> BinaryIO | None:
    def candidates() -> Iterator[str]:
        yield "thread-self"
        yield from map(str, likely)
        yield from (entry.name for entry in PROC.iterdir() if entry.name.isdecimal())

    for name in candidates():
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            namespace = (PROC / name / "ns/net").open("rb")
            if os.fstat(namespace.fileno()).st_ino == inode:
                return namespace
            namespace.close()
    return None


def network_at(path: Path) -> AbstractContextManager[None]:
    """Put the calling thread into the network namespace that a file such as /proc/PID/ns/net refers to, until
    the block ends.
    """
    return in_namespace("net", path)


def in_pod_network(node_network: Path = NODE_NETWORK) -> bool:
    """Return whether this process is in a Kubernetes pod without `hostNetwork`."""
    if "KUBERNETES_SERVICE_HOST" not in os.environ:
        return False
    try:
        return not node_network.samefile("/proc/self/ns/net")
    except OSError:  # nothing shows that we have the node's NICs
        return True


def addresses() -> dict[str, list[str]]:
    """Return this network namespace's global addresses as text, by interface. Loopback and link-local ones
    are left out.
    """
    return _addresses("scope", "global")


def usable_interfaces(*, ipv6: bool) -> list[str]:
    """Return this network namespace's interfaces that are up and have an address of one family, as our net
    plugin finds them. A link-local IPv6 address does not count.
    """
    return sorted(
        name
        for name, interface_addresses in _addresses("up").items()
        if any(
            (":" in address) == ipv6 and not address.startswith("fe80:") for address in interface_addresses
        )
    )


def _addresses(*filters: str) -> dict[str, list[str]]:
    process = subprocess.run(
        [tool("ip"), "-json", "address", "show", *filters],
        capture_output=True,
        text=True,
        errors="replace",
        check=True,
    )
    by_interface = {}
    for interface in json.loads(process.stdout or "[]"):
        # ip prints an empty object for each address that its filters have left out.
        local_addresses = [info["local"] for info in interface.get("addr_info", []) if "local" in info]
        if local_addresses:
            by_interface[interface["ifname"]] = local_addresses
    return by_interface


def matches_ifname(choice: str, name: str) -> bool:
    """Return whether `choice` selects the interface `name`.

    :param choice: in the syntax of NCCL_SOCKET_IFNAME: `eth,ib`, `^docker`, `=eth0,eth1`.
    """
    is_negated = choice.startswith("^")
    rest = choice.removeprefix("^")
    is_exact = rest.startswith("=")
    patterns = tuple(filter(None, rest.removeprefix("=").split(",")))
    is_listed = name in patterns if is_exact else name.startswith(patterns)
    return not is_listed if is_negated else is_listed
