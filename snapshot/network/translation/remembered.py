"""Lets one tree bind, dial and send to the addresses that its job remembers, on any port, and see its peers
at them, without touching the node's other processes (docs/internals/routes.md).

A job *remembers* the addresses of its earlier nodes in variables that we can't rewrite. So BPF programs
(`address_program.py`) replace an old address in those calls, by looking it up in a BPF map, the *table*.
All trees of a node share the table and its programs. They are attached to the root cgroup and need no process
of ours. They go when the table is empty.

The input, `targets`, gives the new address for keys of three forms:

| key                 | meaning                                              |
|---------------------|------------------------------------------------------|
| `ADDRESS`           | a whole address that the job has left in a restore   |
| `tcp ADDRESS 0`     | a whole address that the job has left in a migration |
| `KIND ADDRESS PORT` | one `tcp` or `udp` port                              |

`bpftool cgroup show` lists the programs as `cw_addresses_1` and `cw_datagrams_1`. The agent removes a tree's
entries some seconds after its end. On a node without an agent they stay until the next boot.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.bpf import calls
from cw_snapshot.snapshot.kernel.bpf.btf import KERNEL_TYPES, BtfError, KernelTypes
from cw_snapshot.snapshot.kernel.bpf.calls import CgroupHook
from cw_snapshot.snapshot.network.translation import address_program, cgroup_root
from cw_snapshot.snapshot.network.translation.address_program import (
    BIND,
    BLOCK_PORTS,
    CONNECT,
    CONNECT_BLOCK,
    HOOKS,
    KEY,
    NAME,
    PEER,
    PEER_HOOKS,
    PEER_KEY,
    PEER_VALUE,
    PEERS_NAME,
    PROGRAM,
    SEND,
    SHOWING_HOOKS,
    VALUE,
    KernelOffsets,
    packed,
    packed_program,
)
from cw_snapshot.snapshot.runtimes import lookup

_LOCK = Path("/run/cw-snapshot-addresses.lock")
_MOST_ENTRIES = 1 << 20
_MOST_PEERS = 1 << 16
"""How many pairs of a UDP socket and its peer's old address a node keeps. Each send renews its pair."""
_CALLS = {"tcp": CONNECT, "udp": SEND}
_PRESENT = 0
"""The kind of the entry that keeps the programs attached for a tree which has no addresses yet."""
_NO_ADDRESS = bytes(16)
_ANY_PORT = 0
_TICKS_MASK = 0xFFFFFFFF
_FIRST_PID_NAMESPACE = 0xEFFFFFFC
"""The inode of the initial pid namespace (PROC_PID_INIT_INO)."""
_Entries = dict[tuple[bytes, int, int], bytes]
"""By address, port and kind of call: the address to use."""


class UnavailableError(Exception):
    """This node can't translate addresses for one tree alone. The text says why."""


def usable_targets(targets: Mapping[str, str]) -> dict[str, str]:
    """Return a job's redirections as a node must install them. Pure.

    Suppose that the address A leads to B, and one port of B leads to C. A call for that port of A would be
    translated twice, by our program and then by nftables, and end at C. So that port of A gets an nftables
    rule of its own, to B, and the program leaves it alone.
    """
    usable = dict(targets)
    for kind in _CALLS:
        ports_by_address: dict[str, list[int]] = {}
        for address, port, _ in _single_ports(usable, kind):
            ports_by_address.setdefault(address, []).append(port)
        for old, new in _whole_addresses(usable, kind).items():
            for port in ports_by_address.get(new, ()):
                usable.setdefault(f"{kind} {old} {port}", new)
    return usable


def _single_ports(targets: Mapping[str, str], kind: str) -> Iterator[tuple[str, int, str]]:
    """Yield the old address, the port and the new address of each `tcp` or `udp` port that is redirected."""
    for target, new in targets.items():
        if target.startswith(f"{kind} ") and not target.endswith(" 0"):
            _, old, port = target.split()
            yield old, int(port), new


def _whole_addresses(targets: Mapping[str, str], kind: str) -> dict[str, str]:
    """Return where all other `tcp` or `udp` ports of each address lead. A restore's entry overrides a
    migration's.
    """
    migrated = {
        target.split()[1]: new
        for target, new in targets.items()
        if target.startswith(f"{kind} ") and target.endswith(" 0")
    }
    return migrated | {target: new for target, new in targets.items() if " " not in target}


def entries_for(
    targets: Mapping[str, str], own: Mapping[str, str], here: Collection[str], *, nat_has_ports: bool
) -> _Entries:
    """Return the entries of the BPF table for one tree's calls. Pure.

    :param targets: the new address for each `ADDRESS`, or `KIND ADDRESS PORT`. Port 0 is any other.
    :param own: the new address for each of the tree's own last ones.
    :param here: the addresses that the tree has now.
    :param nat_has_ports: whether nftables redirects the single ports, as it does after a migration.
    """
    entries: _Entries = {}
    for kind, call in _CALLS.items():
        whole_addresses = _whole_addresses(targets, kind)
        entries |= {
            (packed(old), _ANY_PORT, call): packed(new)
            for old, new in whole_addresses.items()
            if old not in here
        }
        for old, port, new in _single_ports(targets, kind):
            if not nat_has_ports:
                entries[packed(old), port, call] = packed(new)
            elif old in whole_addresses:
                # nftables may redirect it to another tree than the rest of its address. So the program must
                # leave it alone, and its entry maps the address to itself.
                entries[packed(old), port, call] = packed(old)

    # The tree may bind an old address that now leads to its own node. Later mappings take precedence.
    bindable: dict[str, str] = {}
    by_single_port = {old: new for old, _, new in _single_ports(targets, "tcp")}
    for mapping in (by_single_port, _whole_addresses(targets, "tcp"), own):
        bindable |= {old: new for old, new in mapping.items() if new in here}
    return entries | {
        (packed(old), _ANY_PORT, BIND): packed(new) for old, new in bindable.items() if old not in here
    }


def peer_entries(first_addresses: Mapping[str, str]) -> _Entries:
    """Return the entries by which a tree sees its peers at their first addresses. Pure."""
    return {(packed(present), _ANY_PORT, PEER): packed(first) for present, first in first_addresses.items()}


def range_entries(first_addresses: Mapping[str, str], ports: range) -> _Entries:
    """Return the entries that lead these TCP ports of a first address to its tree, where another tree has
    that address now. Any other is redirected as a whole. The range is rounded outwards to blocks. Pure.
    """
    blocks = range(ports.start - ports.start % BLOCK_PORTS, ports.stop, BLOCK_PORTS) if ports else ()
    return {
        (packed(first), block, CONNECT_BLOCK): packed(present)
        for present, first in first_addresses.items()
        if first in first_addresses
        for block in blocks
    }


class TreeAddresses:
    """One tree's part of the node's table. The constructor attaches the programs if need be, removes the
    entries of ended trees, and reads this tree's. That is slow, so do it before a pause.

    :param pid: the tree's cw-init, or else its root.
    :raises UnavailableError: from here and from :meth:`update`.
    """

    def __init__(self, pid: int) -> None:
        with _as_unavailable():
            init = lookup.namespace_init(pid)
            if init is None:
                raise UnavailableError("the job has no pid namespace of its own")
            _check_own_clock()
            self._top = pid
            self._init = init
            # The table knows a tree by its pid namespace, and by the start time (in ticks) of its pid 1.
            self._identity = (procfs.namespace(init, "pid"), procfs.read_stat(init).starttime & _TICKS_MASK)
            with _locked_root() as root, ExitStack() as stack:
                table = _attach(root, stack)
                live_entries = _prune_table(table)
                self._entries = self._own_entries(live_entries)
                self._put(table, (_NO_ADDRESS, _ANY_PORT, _PRESENT), _NO_ADDRESS)

    def _own_entries(self, packed_entries: list[tuple[bytes, bytes]]) -> _Entries:
        entries: _Entries = {}
        for key, value in packed_entries:
            inode, ticks, address, port, kind = KEY.unpack(key)
            if (inode, ticks) == self._identity and kind != _PRESENT:
                new_address, _, _ = VALUE.unpack(value)
                entries[address, int.from_bytes(port), kind] = new_address
        return entries

    def update(self, entries: _Entries, *, in_migration: bool = False) -> None:
        """Replace the tree's entries. New ones are written before old ones go.

        Its :func:`peer_entries` apply to the programs that it runs now, so it must be stopped. A program that
        starts later learns the present addresses, and must see those.

        :param in_migration: the addresses that the tree may bind stay, and peer entries are only added.
        """
        if in_migration:
            entries = self._entries_of(PEER) | entries | self._entries_of(BIND)
        with _as_unavailable(), _locked_root() as root, ExitStack() as stack:
            if any(kind == PEER for _, _, kind in entries):
                entries = entries | self._program_entries()
            table = _open_table(root, stack)
            if table is None:
                raise UnavailableError("somebody has removed cw-snapshot's BPF programs")
            for key, address in entries.items() - self._entries.items():
                self._put(table, key, address)
            for key in self._entries.keys() - entries.keys():
                calls.delete(table, self._key(key))
        self._entries = entries

    def _entries_of(self, wanted_kind: int) -> _Entries:
        return {key: address for key, address in self._entries.items() if key[-1] == wanted_kind}

    def _program_entries(self) -> _Entries:
        stack_starts = set()
        for member in trees.find(self._top).members:
            with suppress(procfs.ProcessGoneError):
                stack_starts.add(procfs.read_stat(member.pid).stack_start)
        return {(packed_program(start), _ANY_PORT, PROGRAM): _NO_ADDRESS for start in stack_starts if start}

    def _key(self, key: tuple[bytes, int, int]) -> bytes:
        address, port, kind = key
        return KEY.pack(*self._identity, address, port.to_bytes(2), kind)

    def _put(self, table: int, key: tuple[bytes, int, int], address: bytes) -> None:
        calls.put(table, self._key(key), VALUE.pack(address, self._init, procfs.own_pid_namespace()))


def check_node() -> None:
    """Check what can be known about this node without attaching a program.

    :raises UnavailableError: it can't translate addresses for one tree alone.
    """
    with _as_unavailable():
        _check_own_clock()
        KERNEL_TYPES.stat()
        os.close(cgroup_root.open_root())


def forget(pid: int) -> None:
    """Remove the entries of the tree that has run in this process's pid namespace."""
    if _LOCK.exists():
        with suppress(UnavailableError):
            TreeAddresses(pid).update({})


def remove_ended() -> None:
    """Remove the entries of trees that have ended, and our programs if no entry is left."""
    if not _LOCK.exists():  # nothing was attached since the boot
        return
    with suppress(UnavailableError), _as_unavailable(), _locked_root() as root, ExitStack() as stack:
        table = _open_table(root, stack)
        # An older release removes the table and its programs, but leaves those for UDP.
        if table is None or not _prune_table(table):
            for program in (*_programs(root, PEERS_NAME), *_programs(root, NAME)):
                calls.detach(root, program)


def _prune_table(table: int) -> list[tuple[bytes, bytes]]:
    """Delete the entries of trees that have ended, and return the others."""
    entries = list(calls.entries(table, KEY.size, VALUE.size))
    own_namespace = procfs.own_pid_namespace()
    is_alive_by_tree = dict[tuple[int, int, int], bool]()
    live_entries = []
    for key, value in entries:
        _, ticks, *_ = KEY.unpack(key)
        _, init, namespace = VALUE.unpack(value)
        tree = (namespace, init, ticks)
        if tree not in is_alive_by_tree:
            is_alive_by_tree[tree] = (
                _is_alive(init, ticks) if namespace == own_namespace else _may_be_alive(ticks)
            )
        if is_alive_by_tree[tree]:
            live_entries.append((key, value))
        else:
            calls.delete(table, key)
    return live_entries


def _may_be_alive(ticks: int) -> bool:
    """Judge an entry that was made in another pid namespace, as a drill's are, by its start time alone. Only
    the machine's first namespace sees all processes.
    """
    if procfs.own_pid_namespace() != _FIRST_PID_NAMESPACE:
        return True
    return any(_is_alive(int(folder.name), ticks) for folder in procfs.PROC.glob("[0-9]*"))


def _is_alive(pid: int, ticks: int) -> bool:
    try:
        stat = procfs.read_stat(pid)
    except procfs.ProcessGoneError:
        return False
    return stat.starttime & _TICKS_MASK == ticks and stat.state not in "ZX"


def _check_own_clock() -> None:
    """Refuse to work in a time namespace. /proc shifts start times by the reader's time offset, so the BPF
    program would match none of our entries.
    """
    with suppress(FileNotFoundError):
        words = (procfs.PROC / "self/timens_offsets").read_text().split()
        if any(word.lstrip("-").isdigit() and int(word) for word in words):
            raise UnavailableError("cw-snapshot runs in a time namespace")


def _programs(root: int, name: str) -> list[calls.AttachedProgram]:
    return [program for hook in CgroupHook for program in calls.attached(root, hook) if program.name == name]


def _open_table(root: int, stack: ExitStack) -> int | None:
    programs = _programs(root, NAME)
    if not programs:
        return None
    table = calls.open_map(programs[0].first_map)  # they all share one table
    stack.callback(os.close, table)
    return table


def _attach(root: int, stack: ExitStack) -> int:
    """Return the table, and attach the programs that are missing. Somebody may have been killed halfway."""
    table = _open_table(root, stack)
    if table is None:
        table = calls.create_map(NAME, KEY.size, VALUE.size, _MOST_ENTRIES)
        stack.callback(os.close, table)
    for hook in set(HOOKS) - {program.hook for program in _programs(root, NAME)}:
        calls.attach(root, hook, NAME, address_program.assemble(hook, table, _kernel_offsets()))
    _attach_for_peers(root, table, stack)
    return table


def _attach_for_peers(root: int, table: int, stack: ExitStack) -> None:
    """Attach all programs of `PEER_HOOKS` anew, unless all are there and use this table. An older release has
    fewer or none, and may have replaced the table.
    """
    programs = _programs(root, PEERS_NAME)
    tables = {program.first_map for program in programs if program.hook not in SHOWING_HOOKS}
    is_complete = {program.hook for program in programs} == set(PEER_HOOKS)
    if is_complete and tables == {_programs(root, NAME)[0].first_map}:
        return
    for program in programs:
        calls.detach(root, program)
    peers = calls.create_map(PEERS_NAME, PEER_KEY.size, PEER_VALUE.size, _MOST_PEERS, evicts=True)
    stack.callback(os.close, peers)
    for hook in PEER_HOOKS:
        calls.attach(
            root, hook, PEERS_NAME, address_program.assemble_for_peers(hook, table, peers, _kernel_offsets())
        )


@cache
def _kernel_offsets() -> KernelOffsets:
    return KernelOffsets.of(KernelTypes(KERNEL_TYPES.read_bytes()))


@contextmanager
def _locked_root() -> Iterator[int]:
    """Yield a descriptor of the node's root cgroup, while no other process changes our programs or table."""
    with ExitStack() as stack:
        lock = os.open(_LOCK, os.O_RDWR | os.O_CREAT, 0o600)
        stack.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)
        root = cgroup_root.open_root()
        stack.callback(os.close, root)
        yield root


@contextmanager
def _as_unavailable() -> Iterator[None]:
    try:
        yield
    except (OSError, BtfError, CwError) as error:
        raise UnavailableError(str(error)) from error


def limits_note(error: UnavailableError) -> str:
    """Say what a job lacks on a node without this translation."""
    return (
        "the job can't bind the address that it had on its earlier node, reach new ports of a migrated rank, "
        "see its peers at their earlier addresses, "
        f"or, in the node's network, dial an address that it had before a restore: {error}. "
        "docs/internals/routes.md lists what the node needs to translate addresses"
    )
