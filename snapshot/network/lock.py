"""Drops the packets of restored connections until their other ends exist, with an nftables table (the network
lock).

criu writes a job's unsent data to the new socket outside of repair mode (soccr/soccr.c,
libsoccr_restore_queue): it is sent at once. If the other end does not exist yet, its kernel answers with a
reset, and the restore fails or the connection is lost. criu locks connections when it dumps, not when it
restores. So we install the same lock before criu rebuilds a socket, and remove it when all ends exist. TCP
retransmits what was dropped meanwhile.

The table has the name that criu's own would have: guards and `doctor` know it. A migration's table has
another name, because it must stay until the migration is committed or aborted, whoever dies.
"""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel.net import conntrack, nft, tcp_diag
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.network import bound_ports, routes
from cw_snapshot.snapshot.network.addresses import Address, from_words, unmapped
from cw_snapshot.snapshot.network.translation import real_addresses

_TCP, _UDP = 6, 17
_CLOSE, _LISTEN = 7, 10
"""The kernel's numbers for the TCP states CLOSE and LISTEN (include/net/tcp_states.h)."""
CRIU_MARK = 0xC114
"""The mark of packets that criu sends itself, when it rebuilds a connection that was half closed
(soccr/soccr.h).
"""
_NAME_LENGTH = 21
"""How many characters of a dump's id fit into the name of criu's nftables table. criu truncates the name to
31 characters, including "inet CRIU-" (criu/netfilter.c).
"""


class NetworkLockFailedError(CwError):
    """The connections of the job could not be blocked with nftables for the restore: {why}

    Fix: the nft program and the kernel module nf_tables are needed; `cw-snapshot doctor` checks both.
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
        if not entry.HasField("isk") or entry.isk.proto != _TCP or entry.isk.state in (_CLOSE, _LISTEN):
            continue
        isk = entry.isk
        local, remote = from_words(isk.src_addr), from_words(isk.dst_addr)
        if local is not None and remote is not None:
            yield Connection(unmapped(local), isk.src_port, unmapped(remote), isk.dst_port)


def table_name(run_id: str) -> str:
    """Return the name of the nftables table that criu derives from the id of the run that made the dump."""
    return f"CRIU-{run_id[:_NAME_LENGTH]}"


def rules(name: str, locked: Iterable[Connection]) -> str:
    """Return the nft commands that recreate the table so that it drops the packets of these connections. With
    no connections, they delete it.
    """
    lines = [f"add table inet {name}", f"delete table inet {name}"]
    found = sorted(set(locked), key=str)
    if not found:
        return "\n".join(lines) + "\n"
    lines.append(f"add table inet {name}")
    for hook in ("input", "output"):
        lines += [
            f"add chain inet {name} {hook} {{ type filter hook {hook} priority 0 ; policy accept ; }}",
            f"add rule inet {name} {hook} meta mark {CRIU_MARK:#x} accept",
        ]
    for version, word in ((4, "ip"), (6, "ip6")):
        ends = [
            f"{c.local} . {c.local_port} . {c.remote} . {c.remote_port}"
            for c in found
            if c.local.version == version
        ]
        if not ends:
            continue
        kind = f"ipv{version}_addr . inet_service"
        lines += [
            f"add set inet {name} conns{version} {{ type {kind} . {kind} ; }}",
            f"add element inet {name} conns{version} {{ {', '.join(ends)} }}",
            f"add rule inet {name} output {word} saddr . tcp sport . {word} daddr . tcp dport "
            f"@conns{version} drop",
            f"add rule inet {name} input {word} daddr . tcp dport . {word} saddr . tcp sport "
            f"@conns{version} drop",
        ]
    return "\n".join(lines) + "\n"


def lock(folder: Path, table: str = "") -> None:
    """Drop the packets of a skeleton's TCP connections in our network namespace until :func:`unlock`, and
    clear any orphaned socket or conntrack entry of a redirection between the same endpoints.

    :param table: in a migration, the table for :func:`lock_for_migration`.
    :raises NetworkLockFailedError: they are not locked.
    """
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        if (isk := entry.isk).proto == _TCP and not isk.dst_port and (bound := from_words(isk.src_addr)):
            bound_ports.free_port(str(unmapped(bound)), isk.src_port)
    if table:
        lock_for_migration(table, folder)
        _destroy_stale_sockets(connections(folder))
        return
    routes.remove_ended()
    locked = list(connections(folder))
    if not locked:
        return
    apply(rules(table_name(images.run_id(folder)), locked))
    _destroy_stale_sockets(locked)
    # Only after locking, so that no packet gets them tracked again.
    try:
        conntrack.forget((c.local, c.local_port, c.remote, c.remote_port) for c in locked)
    except conntrack.ConntrackError as error:
        raise NetworkLockFailedError(why=error) from error


def _destroy_stale_sockets(locked: Iterable[Connection]) -> None:
    """Destroy closed sockets that still have the endpoints of these locked connections. They are left by a
    killed job, or by one that kept running after its take or was on this node before. If one stays, criu
    reports it.
    """
    tcp_diag.destroy_closed((c.local, c.local_port, c.remote, c.remote_port) for c in locked)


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
    """Return the name of the table that locks one tree's sockets in a migration; `name` is unique on the
    node.
    """
    return operation_table("move", name)


def operation_table(kind: str, name: str) -> str:
    """Return the name of the nftables table of a take or migration; `name` is unique on the node."""
    return f"cw-{kind}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"


def lock_for_migration(table: str, folder: Path) -> None:
    """Drop the packets of a skeleton's connections, listeners and UDP sockets until :func:`release`.
    Idempotent.

    The conntrack entries of redirected connections stay, because a source needs them if the migration is
    aborted.

    :param folder: criu's images, before or after :func:`real_addresses.rewrite_to_real`.
    :raises NetworkLockFailedError: nothing changed.
    """
    locked = list(connections(folder))
    if (dumped := real_addresses.original_images(folder)).is_dir():
        locked += connections(dumped)
    ports = "".join(f"{match} drop\n" for match in sorted(set(_open_ports(folder))))
    chain = f"chain ports {{ type filter hook input priority 0\n{ports}}}"
    apply(f"{rules(table, locked)}table inet {table} {{\n{chain}\n}}\n")


def _open_ports(folder: Path) -> Iterator[str]:
    """Yield nft expressions that match what the kernel would accept from anybody while a tree is stopped:
    SYNs to its TCP listeners, and datagrams to its UDP ports.
    """
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        isk = entry.isk
        if not isk.src_port or (bound := from_words(isk.src_addr)) is None:
            continue
        where = addressed_to(unmapped(bound), v6only=isk.v6only)
        if isk.proto == _UDP:
            yield f"{where} udp dport {isk.src_port}"
        elif isk.proto == _TCP and isk.state == _LISTEN:
            yield f"{where} tcp dport {isk.src_port} tcp flags & (syn | ack) == syn"


def addressed_to(local: Address, *, v6only: bool = False) -> str:
    """Return the nft expression for packets that reach a socket which is bound to this address."""
    if not local.is_unspecified:
        return f"{'ip' if local.version == 4 else 'ip6'} daddr {local}"
    return f"meta nfproto ipv{local.version}" if local.version == 4 or v6only else ""


def release(table: str) -> None:
    """Let a migrating tree's packets pass again, by deleting the nftables table of
    :func:`lock_for_migration`. Idempotent.

    :raises NetworkLockFailedError: it is still locked.
    """
    apply(rules(table, []))


def close_silently(table: str, pids: Iterable[int]) -> None:
    """Close the connections of a tree that is about to be killed, or was, while nftables still drops its
    packets, so that no orphan or TIME_WAIT socket sends any after :func:`release`. Idempotent.

    :param pids: its processes; those that have exited are skipped.
    :raises NetworkLockFailedError: some may remain.
    """
    command = [program("cw-guard"), "--silence", table, *map(str, pids)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise NetworkLockFailedError(why=done.stderr.strip() or f"cw-guard: exit status {done.returncode}")


def apply(commands: str) -> None:
    """Run nft commands as one transaction.

    :raises NetworkLockFailedError: nothing changed.
    """
    try:
        nft.apply(commands)
    except nft.NftError as error:
        raise NetworkLockFailedError(why=error) from error
