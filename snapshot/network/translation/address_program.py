"""The BPF programs that replace a remembered address in a job's calls on its sockets, and the layout of their
maps (docs/internals/routes.md). No I/O.

A *remembered* address is one of an earlier node, which the job still uses after a restore or migration. A
program looks it up in the table, a BPF hash map that `remembered.py` fills.
It runs for every process of the node, and never refuses a call. A process belongs to a job by its pid
namespace. The kernel gives that namespace's inode to the next one at once, so the start time of its pid 1 is
part of the key. An entry that outlives its tree therefore matches nobody.
"""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

from cw_snapshot.snapshot.kernel.bpf.assembler import FRAME, R0, R1, R2, R3, R4, R6, R7, R8, Assembler
from cw_snapshot.snapshot.kernel.bpf.btf import KernelTypes
from cw_snapshot.snapshot.kernel.bpf.calls import CgroupHook

NAME = "cw_addresses_1"
"""The name of the table, and of the programs for `bind` and for TCP. The number changes with its layout."""
HOOKS = (CgroupHook.BIND4, CgroupHook.BIND6, CgroupHook.CONNECT4, CgroupHook.CONNECT6)
PEERS_NAME = "cw_datagrams_1"
"""The name of the programs for UDP and for `getpeername`, and of their map of peers. They are a set of their
own, because an older release may have attached the others.
"""
_RECEIVE_HOOKS = (CgroupHook.RECVMSG4, CgroupHook.RECVMSG6)
SHOWING_HOOKS = (*_RECEIVE_HOOKS, CgroupHook.GETPEERNAME4, CgroupHook.GETPEERNAME6)
"""Where a call tells a peer's address. `accept` passes the hook of `getpeername` (net/socket.c)."""
PEER_HOOKS = (
    *SHOWING_HOOKS,
    CgroupHook.CONNECT4,
    CgroupHook.CONNECT6,
    CgroupHook.SENDMSG4,
    CgroupHook.SENDMSG6,
)
KEY = struct.Struct("=II16s2s2xI")
"""The namespace's inode, the start time of its pid 1 in ticks, the address, the port in network order or 0
for any other, and the entry's kind, such as BIND.
"""
VALUE = struct.Struct("=16sII")
"""The address to use. Then, for whoever removes the entry: pid 1's pid, and the namespace that pid is of."""
BIND = 1
CONNECT = 2
SEND = 3
"""The kind of call that names a UDP peer: `connect`, `sendto` or `sendmsg`."""
PEER = 4
"""Leads from a present address to the first one, for `accept` and `getpeername`."""
PROGRAM = 5
"""Marks a program to which PEER applies. Its address is :func:`packed_program`."""
CONNECT_BLOCK = 6
"""As CONNECT, for `BLOCK_PORTS` ports, of which the key has the first. Any CONNECT entry comes before it."""
BLOCK_PORTS = 256
PEER_KEY = struct.Struct("=Q16s2s6x")
"""In the map of peers: a UDP socket's cookie, and the real address and port to which it has sent."""
PEER_VALUE = struct.Struct("=16s")
"""The address that the socket had named. Answers must seem to come from there."""
_IPV4_PREFIX = bytes(10) + b"\xff\xff"

_NESTED_NAMESPACES = 4
"""How many pid namespaces are tried from the caller's upwards, since a job may start sandboxes."""
_NANOSECONDS_PER_TICK = 10_000_000

# The numbers of the helpers bpf_map_lookup_elem, bpf_map_update_elem, bpf_map_delete_elem,
# bpf_get_current_task, bpf_get_socket_cookie and bpf_probe_read_kernel.
_LOOK_UP = 1
_UPDATE = 2
_DELETE = 3
_CURRENT_TASK = 35
_SOCKET_COOKIE = 46
_READ_KERNEL = 113

# Offsets in `struct bpf_sock_addr`.
_CALL_IPV4 = 4
_CALL_IPV6 = 8
_CALL_PORT = 24
_CALL_TYPE = 32
_CALL_SOCKET = 64

# The offset of `state` in `struct bpf_sock`, and BPF_TCP_ESTABLISHED, which a connected UDP socket has too.
_SOCKET_STATE = 72
_CONNECTED = 1

# Offsets on the program's stack: the fields of KEY, room for one pointer, and the fields of PEER_KEY.
_INODE = -32
_TICKS = -28
_ADDRESS = -24
_PORT = -8
_KIND = -4
_SCRATCH = -40
_COOKIE = -72
_PEER_ADDRESS = -64
_PEER_PORT = -48
_PEER_PADDING = -44

_ALLOW = 1
_IPV6_HOOKS = [hook for hook in CgroupHook if hook.name.endswith("6")]


class KernelOffsets(NamedTuple):
    """Where this kernel keeps what leads from a task to the identity of its pid namespace and program."""

    task_namespaces: int
    pid_namespace: int
    inode: int
    init: int
    parent: int
    start_time: int
    task_memory: int
    stack_start: int

    @classmethod
    def of(cls, types: KernelTypes) -> KernelOffsets:
        return cls(
            types.offset("task_struct", "nsproxy"),
            types.offset("nsproxy", "pid_ns_for_children"),
            types.offset("pid_namespace", "ns", "inum"),
            types.offset("pid_namespace", "child_reaper"),
            types.offset("pid_namespace", "parent"),
            types.offset("task_struct", "start_boottime"),
            types.offset("task_struct", "mm"),
            types.offset("mm_struct", "start_stack"),
        )


def packed(address: str) -> bytes:
    """Return an address as the table has it. IPv4 is mapped to IPv6, as a dual-stack socket would give it."""
    if ":" in address:
        return socket.inet_pton(socket.AF_INET6, address.partition("%")[0])
    return _IPV4_PREFIX + socket.inet_pton(socket.AF_INET, address)


def packed_program(stack_start: int) -> bytes:
    """Return what stands for one run of a program in the table: the start of its stack. `execve` draws that
    at random, and `fork` and a restore keep it, as they keep the addresses that the program has learnt.
    """
    return struct.pack("=Q8x", stack_start)


def assemble(hook: CgroupHook, table: int, offsets: KernelOffsets) -> bytes:
    """Return the program for one of `HOOKS`. `table` is the descriptor of its map."""
    code = _AddressCode(hook)
    if hook in (CgroupHook.BIND4, CgroupHook.BIND6):
        code.find_entry(table, offsets, BIND, otherwise="end")
    else:
        code.end_unless_type(socket.SOCK_STREAM)
        code.find_entry(table, offsets, CONNECT, otherwise="end")
    code.replace_address()
    return code.end()


def assemble_for_peers(hook: CgroupHook, table: int, peers: int, offsets: KernelOffsets) -> bytes:
    """Return the program for one of `PEER_HOOKS`. `table` and `peers` are the descriptors of the maps. The
    first map that it uses is the table, except at `SHOWING_HOOKS`.
    """
    code = _AddressCode(hook)
    if hook in _RECEIVE_HOOKS:
        # Any other source stays real. After a migration, nftables redirects the first address of a UDP port,
        # and an answer to that would clash with the question's conntrack entry, and be lost.
        code.find_peer(peers, otherwise="end")
        code.replace_address()
        return code.end()
    if hook in SHOWING_HOOKS:
        code.find_peer(peers, otherwise="not_named")
        code.replace_address()
        code.jump("end")
        code.label("not_named")
        code.find_entry(table, offsets, PEER, otherwise="end")
        code.end_unless_program_is_marked(table, offsets)
        code.replace_address()
        return code.end()

    code.end_unless_type(socket.SOCK_DGRAM)
    code.find_entry(table, offsets, SEND, otherwise="as_named")
    code.replace_address()
    code.note_named_address(peers)
    code.jump("end")

    # A socket that now names a peer's real address expects its answers from there.
    code.label("as_named")
    if hook is CgroupHook.SENDMSG4:
        # For a connected dual-stack socket the kernel names it, at each send (net/ipv6/udp.c, udpv6_sendmsg).
        code.load64(R0, R6, _CALL_SOCKET)
        code.load32(R0, R0, _SOCKET_STATE)
        code.jump_if_equal(R0, _CONNECTED, "end")
    code.find_peer(peers, otherwise="end")
    code.call_on_map(_DELETE, peers, _COOKIE)
    return code.end()


class _AddressCode(Assembler):
    """The steps of which the programs consist. R6 holds the call's context throughout."""

    def __init__(self, hook: CgroupHook) -> None:
        super().__init__()
        ipv6_words = [(_CALL_IPV6 + offset, offset) for offset in range(0, 16, 4)]
        self._words = ipv6_words if hook in _IPV6_HOOKS else [(_CALL_IPV4, 12)]
        """Each word of the address: its offset in the call's context, and in a map's 16 bytes."""
        self.copy(R6, R1)

    def end_unless_type(self, socket_type: int) -> None:
        self.load32(R0, R6, _CALL_TYPE)
        self.jump_unless_equal(R0, socket_type, "end")

    def find_entry(self, table: int, offsets: KernelOffsets, kind: int, otherwise: str) -> None:
        """Point R0 to the table's value for this caller and address, or jump to `otherwise`."""
        namespace = R7
        has_entry = f"found_{kind}"
        self._store_address(_ADDRESS)
        self.store32_value(FRAME, _KIND, kind)

        # Look the key up for the caller's pid namespace, and then for those above it.
        self.call(_CURRENT_TASK)
        self._follow(namespace, R0, offsets.task_namespaces)
        self._follow(namespace, namespace, offsets.pid_namespace)
        for _ in range(_NESTED_NAMESPACES):
            self.jump_if_equal(namespace, 0, otherwise)
            self._read(_INODE, 4, namespace, offsets.inode)
            self._follow(R8, namespace, offsets.init)
            self._follow(R8, R8, offsets.start_time)
            self.divide(R8, _NANOSECONDS_PER_TICK)
            self.store32(FRAME, _TICKS, R8)
            # An entry for this very port comes before the one for any port.
            if kind in (CONNECT, SEND):
                self.load32(R0, R6, _CALL_PORT)
                self.store32(FRAME, _PORT, R0)
                self.call_on_map(_LOOK_UP, table, _INODE)
                self.jump_unless_equal(R0, 0, has_entry)
            self.store32_value(FRAME, _PORT, 0)
            self.call_on_map(_LOOK_UP, table, _INODE)
            self.jump_unless_equal(R0, 0, has_entry)
            if kind == CONNECT:
                self._look_up_block(table)
                self.jump_unless_equal(R0, 0, has_entry)
            self._follow(namespace, namespace, offsets.parent)
        self.jump(otherwise)
        self.label(has_entry)

    def _look_up_block(self, table: int) -> None:
        self.load32(R0, R6, _CALL_PORT)
        self.mask(R0, 0xFF)  # in network order, that is the port's upper byte
        self.store32(FRAME, _PORT, R0)
        self.store32_value(FRAME, _KIND, CONNECT_BLOCK)
        self.call_on_map(_LOOK_UP, table, _INODE)
        self.store32_value(FRAME, _KIND, CONNECT)

    def end_unless_program_is_marked(self, table: int, offsets: KernelOffsets) -> None:
        """Go on only if the caller's program has a PROGRAM entry. Follows :meth:`find_entry`; keeps R0."""
        self.copy(R7, R0)
        self.call(_CURRENT_TASK)
        self._follow(R8, R0, offsets.task_memory)
        self._read(_ADDRESS, 8, R8, offsets.stack_start)
        for offset in (8, 12):
            self.store32_value(FRAME, _ADDRESS + offset, 0)
        self.store32_value(FRAME, _KIND, PROGRAM)
        self.call_on_map(_LOOK_UP, table, _INODE)
        self.jump_if_equal(R0, 0, "end")
        self.copy(R0, R7)

    def note_named_address(self, peers: int) -> None:
        """Note that this socket knows the call's peer by the address in :meth:`find_entry`'s key."""
        self._store_peer_key()
        self.point(R3, FRAME, _ADDRESS)
        self.set(R4, 0)  # BPF_ANY
        self.call_on_map(_UPDATE, peers, _COOKIE)

    def find_peer(self, peers: int, otherwise: str) -> None:
        """Point R0 to the address by which this socket knows the call's peer, or jump to `otherwise`."""
        self._store_peer_key()
        self.call_on_map(_LOOK_UP, peers, _COOKIE)
        self.jump_if_equal(R0, 0, otherwise)

    def _store_peer_key(self) -> None:
        self.copy(R1, R6)
        self.call(_SOCKET_COOKIE)
        self.store64(FRAME, _COOKIE, R0)
        self._store_address(_PEER_ADDRESS)
        self.load32(R0, R6, _CALL_PORT)
        self.store32(FRAME, _PEER_PORT, R0)
        self.store32_value(FRAME, _PEER_PADDING, 0)

    def replace_address(self) -> None:
        """Copy the address to which R0 points into the call."""
        for in_call, in_map in self._words:
            self.load32(R1, R0, in_map)
            self.store32(R6, in_call, R1)

    def call_on_map(self, helper: int, descriptor: int, key: int) -> None:
        """Call a helper with a map, and with the key at an offset on the stack."""
        self.set_map(R1, descriptor)
        self.point(R2, FRAME, key)
        self.call(helper)

    def end(self) -> bytes:
        self.label("end")
        self.exit(_ALLOW)
        return self.encode()

    def _store_address(self, to: int) -> None:
        """Copy the call's address to the stack. An IPv6 address overwrites the prefix."""
        for index, word in enumerate(struct.unpack("=3i", _IPV4_PREFIX)):
            self.store32_value(FRAME, to + 4 * index, word)
        for in_call, in_map in self._words:
            self.load32(R0, R6, in_call)
            self.store32(FRAME, to + in_map, R0)

    def _read(self, to: int, size: int, base: int, offset: int) -> None:
        """Copy kernel memory to the stack. A failed read gives zeros."""
        self.point(R3, base, offset)
        self.point(R1, FRAME, to)
        self.set(R2, size)
        self.call(_READ_KERNEL)

    def _follow(self, to: int, base: int, offset: int) -> None:
        """Load 8 bytes of kernel memory, usually a pointer, into a register."""
        self._read(_SCRATCH, 8, base, offset)
        self.load64(to, FRAME, _SCRATCH)
