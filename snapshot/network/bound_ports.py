"""Checks whether the ports that a job had bound are free on this machine, and finds who has them."""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterator, Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.findings import NOT_RESTORABLE, Finding, Severity
from cw_snapshot.snapshot.kernel import holders
from cw_snapshot.snapshot.kernel.net import tcp_diag
from cw_snapshot.snapshot.network.addresses import unmapped
from cw_snapshot.snapshot.network.socket_peers import bound_to

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import SocketEndsJson

_UNCONNECTED = ("listening", "closed")
_FINISHED = (tcp_diag.TcpState.FIN_WAIT2, tcp_diag.TcpState.TIME_WAIT)


def findings(sockets: Sequence[SocketEndsJson]) -> Iterator[Finding]:
    """Yield a refusal for each TCP or UDP socket of the job that can't be bound in our network namespace."""
    bound = filter(_needs_free_port, sockets)
    to_bind = {(sock["kind"], sock["local"]) for sock in bound if not sock["local"].endswith(":0")}
    # criu restores a connection even if its port is in use, or if this machine lacks its IPv6 address
    # (criu/sk-inet.c). So only its IPv4 address is checked, by binding port 0.
    connections = [sock for sock in sockets if sock["kind"] == "tcp" and sock.get("remote")]
    local_addresses = {sock["local"].rpartition(":")[0] for sock in connections}
    to_bind |= {("tcp", f"{address}:0") for address in local_addresses if ":" not in address}
    own_ports = {(_port(sock["local"]), _port(sock["remote"])) for sock in connections}

    for kind, local in sorted(to_bind):
        address, _, port = local.rpartition(":")
        error = _try_bind(kind, address, int(port))
        if error == errno.EADDRINUSE:
            if kind == "tcp" and _only_lingering(address, int(port), own_ports):
                continue  # the restore destroys those sockets (free_port)
            yield Finding(
                "port-in-use",
                Severity.REFUSAL,
                f"a {kind.upper()} port that the job listens on is in use here",
                f"{local}, {_holder(kind, int(port))}",
                "kill the process that holds the port, or restore on another node",
            )
        elif error == errno.EADDRNOTAVAIL:
            yield Finding(
                "no-such-address",
                Severity.REFUSAL,
                "the job uses an address that this machine does not have",
                local.removesuffix(":0"),
                "restore on the node that has the address, or add the address to this node",
            )


def missing_address_findings(addresses: Collection[str]) -> Iterator[Finding]:
    """Yield a take's warning for each address that a socket has bound with IP_FREEBIND, and that our network
    namespace lacks. criu sets that option only after it has tried to bind.
    """
    for address in sorted(addresses):
        if _try_bind("tcp", address, 0) == errno.EADDRNOTAVAIL:
            what = (
                "the job has bound an address that this machine does not have, so a restore would be refused"
            )
            yield Finding(NOT_RESTORABLE, Severity.WARNING, what, address, "add the address to the node")


def _needs_free_port(sock: SocketEndsJson) -> bool:
    if sock["kind"] == "udp":
        return True
    return sock["kind"] == "tcp" and sock["state"] in _UNCONNECTED


def _port(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


def free_port(address: str, port: int, own: Collection[tuple[int, int]]) -> None:
    """Destroy closed connections if they alone keep a TCP port from being bound. Those of a server without
    SO_REUSEADDR, such as NCCL, block its port for a minute or more.

    :param own: the local and the remote port of each connection of the job.
    """
    if _try_bind("tcp", address, port) == errno.EADDRINUSE:
        lingering = _only_lingering(address, port, own)
        tcp_diag.destroy_closed(
            (sock.local, sock.local_port, sock.remote, sock.remote_port) for sock in lingering
        )


def _only_lingering(address: str, port: int, own: Collection[tuple[int, int]]) -> list[tcp_diag.TcpSocket]:
    """Return the sockets on an address and TCP port if all are closed and can be destroyed. Otherwise return
    an empty list.

    A socket must have delivered everything, unless it is the job's `own`. A killed job's sockets never finish
    if their peer's node is dead, and the restore replaces them.
    """
    on_port = tcp_diag.sockets(*tcp_diag.TcpState, port=port) if port else []
    sockets = [sock for sock in on_port if _may_conflict(sock.local, unmapped(ip_address(address)))]
    for sock in sockets:
        if sock.inode:  # a process still has it open
            return []
        left_by_job = sock.state in tcp_diag.DELIVERING and (port, sock.remote_port) in own
        if sock.state not in _FINISHED and not left_by_job:
            return []
    return sockets if tcp_diag.can_destroy_time_wait() else []


def _may_conflict(bound: tcp_diag.Address, wanted: tcp_diag.Address) -> bool:
    """Return whether a socket on one address can keep its port from being bound on another."""
    if bound.is_unspecified or wanted.is_unspecified:  # a wildcard covers every address
        return True
    return bound.packed == wanted.packed  # sock_diag's addresses have no scope


def _try_bind(kind: str, address: str, port: int) -> int:
    """Try to bind an address and port, and return the errno, or 0."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM) as sock:
            # As criu does (criu/sk-inet.c): connections that linger and other jobs that share don't matter.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.bind((address, port))
    except OSError as error:
        return error.errno or 0
    except OverflowError:  # no such port
        return 0
    return 0


def _holder(kind: str, port: int) -> str:
    """Describe the process that has a port, as far as we can see it."""
    targets = {f"socket:[{inode}]" for inode in bound_to(kind, port)}
    return holders.describe_first(holders.find(lambda target: target in targets))
