"""Drops the packets of restored connections until their other ends exist, with an nftables table (the network
lock).

criu writes a job's unsent data to the new socket outside of TCP repair mode (soccr/soccr.c,
libsoccr_restore_queue), so it is sent at once. If the other end does not exist yet, its kernel answers with a
reset, and the restore fails or the connection is lost. criu drops a job's packets when it dumps, not when it
restores. So we install the same rules before criu rebuilds a socket, and remove them when all ends exist. TCP
retransmits what was dropped meanwhile.

The table has the name that criu's own would have, so that guards and `doctor` can remove a leftover one. A
migration's table has another name, because it must stay until the migration is committed or aborted, even if
one of our processes dies.

A restore calls :func:`lock` and :func:`unlock`. A migration's table is made by :func:`lock_for_migration`,
and deleted by :func:`release`. Throughout, `folder` holds criu's images of the tree.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperProcess
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel.net import conntrack, nft, tcp_diag
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.network import bound_ports, routes
from cw_snapshot.snapshot.network.addresses import Address, from_words, unmapped
from cw_snapshot.snapshot.network.translation import real_addresses

_TCP = 6
_UDP = 17
# TCP states (include/net/tcp_states.h).
_CLOSE = 7
_LISTEN = 10
CRIU_MARK = 0xC114
"""The SO_MARK of the packets that criu sends itself when it rebuilds a half-closed connection
(soccr/soccr.h). The nftables rules that drop a job's packets during a restore let these pass.
"""
_NAME_LENGTH = 21
"""How many characters of a dump's id fit into the name of criu's nftables table. criu truncates the name to
31 characters, including "inet CRIU-" (criu/netfilter.c).
"""


class NetworkLockFailedError(CwError):
    """The connections of the job could not be blocked with nftables: {why}

    Fix: install the nft program, and load the kernel module nf_tables; `cw-snapshot doctor` checks both.
    """

    code = "network-lock-failed"
    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class Connection:
    """A TCP connection as one end sees it."""

    local: Address
    local_port: int
    remote: Address
    remote_port: int


def connections(folder: Path) -> Iterator[Connection]:
    """Yield the TCP connections in criu's images in `folder`."""
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        if not entry.HasField("isk"):  # not an IPv4 or IPv6 socket
            continue
        sock = entry.isk
        if sock.proto != _TCP or sock.state in (_CLOSE, _LISTEN):
            continue
        local = from_words(sock.src_addr)
        remote = from_words(sock.dst_addr)
        if local is not None and remote is not None:
            yield Connection(unmapped(local), sock.src_port, unmapped(remote), sock.dst_port)


def table_name(run_id: str) -> str:
    """Return the name of the nftables table with which criu drops a job's packets. It is derived from
    `run_id`, the UUID that criu gave to the dump.
    """
    return f"CRIU-{run_id[:_NAME_LENGTH]}"


def _endpoints_of(connection: Connection) -> conntrack.Endpoints:
    return connection.local, connection.local_port, connection.remote, connection.remote_port


def _set_element(connection: Connection) -> str:
    """Return a connection as an element of the table's set `conns4` or `conns6`."""
    return f"{connection.local} . {connection.local_port} . {connection.remote} . {connection.remote_port}"


def rules(name: str, locked: Iterable[Connection]) -> str:
    """Return the nft commands that create or replace the table `name`, which drops all packets of the
    `locked` TCP connections. With no connections, the commands delete the table.
    """
    # nft fails to delete a table that is not there, so it is added first.
    lines = [f"add table inet {name}", f"delete table inet {name}"]
    distinct = sorted(set(locked), key=str)
    if not distinct:
        return "\n".join(lines) + "\n"
    lines.append(f"add table inet {name}")
    for hook in ("input", "output"):
        lines += [
            f"add chain inet {name} {hook} {{ type filter hook {hook} priority 0 ; policy accept ; }}",
            f"add rule inet {name} {hook} meta mark {CRIU_MARK:#x} accept",
        ]
    for version, family in ((4, "ip"), (6, "ip6")):
        ends = [_set_element(connection) for connection in distinct if connection.local.version == version]
        if not ends:
            continue
        endpoint_type = f"ipv{version}_addr . inet_service"
        lines += [
            f"add set inet {name} conns{version} {{ type {endpoint_type} . {endpoint_type} ; }}",
            f"add element inet {name} conns{version} {{ {', '.join(ends)} }}",
            f"add rule inet {name} output {family} saddr . tcp sport . {family} daddr . tcp dport "
            f"@conns{version} drop",
            f"add rule inet {name} input {family} daddr . tcp dport . {family} saddr . tcp sport "
            f"@conns{version} drop",
        ]
    return "\n".join(lines) + "\n"


def lock(folder: Path, table: str = "") -> None:
    """Drop the packets of a skeleton's TCP connections in our network namespace until :func:`unlock`. Also
    remove leftovers that would clash with the restored connections: closed sockets, and conntrack entries of
    redirected connections, with the same addresses and ports.

    :param table: in a migration, the name of the nftables table to use (:func:`lock_for_migration`).
    :raises NetworkLockFailedError: the packets may still pass.
    """
    locked = list(connections(folder))
    is_migration = bool(table)
    if is_migration:
        lock_for_migration(table, folder)
    else:
        routes.remove_ended()
        if locked:
            apply(rules(table_name(images.run_id(folder)), locked))
    # Only after locking, so that no reset reaches a restored peer.
    _destroy_stale_sockets(locked)
    _free_ports(folder, locked)
    if is_migration or not locked:
        return
    # Only after locking, so that no packet gets them tracked again.
    try:
        conntrack.forget(map(_endpoints_of, locked))
    except conntrack.ConntrackError as error:
        raise NetworkLockFailedError(why=error) from error


def _free_ports(folder: Path, locked: Iterable[Connection]) -> None:
    """Destroy the closed sockets that keep criu from binding the job's listeners."""
    own_ports = {(connection.local_port, connection.remote_port) for connection in locked}
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        sock = entry.isk
        if sock.proto != _TCP or sock.dst_port:
            continue
        bound = from_words(sock.src_addr)
        if bound:
            bound_ports.free_port(str(unmapped(bound)), sock.src_port, own_ports)


def _destroy_stale_sockets(locked: Iterable[Connection]) -> None:
    """Destroy closed sockets that still have the addresses and ports of connections that are about to be
    restored. Such sockets are left by a killed job, or by one that kept running after its take or was on this
    node before. If one can't be destroyed, criu reports the clash.
    """
    tcp_diag.destroy_closed(map(_endpoints_of, locked))


def unlock(folder: Path) -> None:
    """Let the packets of a restored tree's connections pass again, by deleting the nftables table of
    :func:`lock`.

    :raises NetworkLockFailedError: it is still locked.
    """
    if any(True for _ in connections(folder)):
        apply(rules(table_name(images.run_id(folder)), []))


def preload() -> None:
    """Load libnftables ahead of time, so that a migration's pause does not wait for it."""
    nft.load_library()


def migration_table(name: str) -> str:
    """Return the name of the nftables table that drops one tree's packets during a migration. `name`
    identifies the migration of that tree, and is unique on the node.
    """
    return operation_table("move", name)


def operation_table(kind: str, name: str) -> str:
    """Return the name of the nftables table that drops packets to a tree during a take or migration. `kind`
    is `take` or `move`, and `name` identifies the operation on this node.
    """
    return f"cw-{kind}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"


def lock_for_migration(table: str, folder: Path) -> None:
    """Drop the packets of a migrating tree's connections, listeners and UDP sockets with the nftables table
    `table`, until :func:`release`. Idempotent.

    The conntrack entries of connections that NAT redirects are kept, because the tree needs them on the
    source node if the migration is aborted.

    :param folder: criu's images, before or after :func:`real_addresses.rewrite_to_real`.
    :raises NetworkLockFailedError: nothing changed.
    """
    locked = list(connections(folder))
    # If the images were rewritten to the peers' present addresses, also lock those that the sockets see.
    dumped = real_addresses.original_images(folder)
    if dumped.is_dir():
        locked += connections(dumped)
    ports = "".join(f"{match} drop\n" for match in sorted(set(_open_ports(folder))))
    chain = f"chain ports {{ type filter hook input priority 0\n{ports}}}"
    apply(f"{rules(table, locked)}table inet {table} {{\n{chain}\n}}\n")


def _open_ports(folder: Path) -> Iterator[str]:
    """Yield nft expressions that match what the kernel would accept from anybody while a tree is stopped:
    SYNs to its TCP listeners, and datagrams to its UDP ports.
    """
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        sock = entry.isk
        if not sock.src_port:
            continue
        bound = from_words(sock.src_addr)
        if bound is None:
            continue
        destination_match = addressed_to(unmapped(bound), v6only=sock.v6only)
        if sock.proto == _UDP:
            yield f"{destination_match} udp dport {sock.src_port}"
        elif sock.proto == _TCP and sock.state == _LISTEN:
            yield f"{destination_match} tcp dport {sock.src_port} tcp flags & (syn | ack) == syn"


def addressed_to(local: Address, *, v6only: bool = False) -> str:
    """Return the nft expression for packets that reach a socket which is bound to this address."""
    if not local.is_unspecified:
        return f"{'ip' if local.version == 4 else 'ip6'} daddr {local}"
    # A dual-stack socket that is bound to :: gets packets of both versions.
    return f"meta nfproto ipv{local.version}" if local.version == 4 or v6only else ""


def release(table: str) -> None:
    """Let a migrating tree's packets pass again, by deleting the nftables table of
    :func:`lock_for_migration`. Idempotent.

    :raises NetworkLockFailedError: it is still locked.
    """
    apply(rules(table, []))


def exempt(table: str, passing: Iterable[Connection]) -> None:
    """Let the packets of some of a migrating tree's connections pass. Idempotent.

    :raises NetworkLockFailedError: nothing changed.
    """
    lines = []
    for connection in passing:
        ends = _set_element(connection)
        element = f"element inet {table} conns{connection.local.version} {{ {ends} }}\n"
        lines += [f"add {element}", f"delete {element}"]  # nft fails to delete what is not there
    apply("".join(lines))


def close_silently(table: str, pids: Iterable[int]) -> None:
    """Close a tree's TCP connections without their peers noticing, just before or after the tree is killed.
    Call it while the nftables table `table` still drops their packets: otherwise a leftover socket could send
    a FIN or reset once the table is gone. Idempotent.

    :param pids: the tree's processes; those that have exited are skipped.
    :raises NetworkLockFailedError: some of the sockets may remain.
    """
    command = [program("cw-guard"), "--silence", table, *map(str, pids)]
    process = HelperProcess("cw-guard", command, stdio=(INHERIT, PIPE, PIPE)).finish()
    if process.returncode:
        raise NetworkLockFailedError(
            why=process.stderr.decode(errors="replace").strip()
            or f"cw-guard: exit status {process.returncode}"
        )


def apply(commands: str) -> None:
    """Run nft commands as one transaction.

    :raises NetworkLockFailedError: nothing changed.
    """
    try:
        nft.apply(commands)
    except nft.NftError as error:
        raise NetworkLockFailedError(why=error) from error
