"""The BPF program that replaces a remembered address in a job's calls of `bind` and `connect`, and the layout
of its table (docs/internals/routes.md). No I/O.

A *remembered* address is one of an earlier node, which the job still uses after a restore or migration. The
program looks it up in the table, a BPF hash map that `remembered.py` fills.
It runs for every process of the node, and never refuses a call. A process belongs to a job by its pid
namespace. The kernel gives that namespace's inode to the next one at once, so the start time of its pid 1 is
part of the key. An entry that outlives its tree therefore matches nobody.
"""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

from cw_snapshot.snapshot.kernel.bpf.assembler import FRAME, R0, R1, R2, R3, R6, R7, R8, Assembler
from cw_snapshot.snapshot.kernel.bpf.btf import KernelTypes
from cw_snapshot.snapshot.kernel.bpf.calls import CgroupHook

NAME = "cw_addresses_1"
"""The name of the programs and of their table. The number changes with the table's layout."""
KEY = struct.Struct("=II16s2s2xI")
"""The namespace's inode, the start time of its pid 1 in ticks, the address, the port in network order or 0
for any other, and BIND or CONNECT.
"""
VALUE = struct.Struct("=16sII")
"""The address to use. Then, for whoever removes the entry: pid 1's pid, and the namespace that pid is of."""
BIND = 1
CONNECT = 2
_IPV4_PREFIX = bytes(10) + b"\xff\xff"

_NESTED_NAMESPACES = 4
"""How many pid namespaces are tried from the caller's upwards, since a job may start sandboxes."""
_NANOSECONDS_PER_TICK = 10_000_000

# The numbers of the helpers bpf_map_lookup_elem, bpf_get_current_task and bpf_probe_read_kernel.
_LOOK_UP = 1
_CURRENT_TASK = 35
_READ_KERNEL = 113

# Offsets in `struct bpf_sock_addr`.
_CALL_IPV4 = 4
_CALL_IPV6 = 8
_CALL_PORT = 24
_CALL_TYPE = 32

# Offsets on the program's stack: the fields of KEY, and room for one pointer.
_INODE = -32
_TICKS = -28
_ADDRESS = -24
_PORT = -8
_KIND = -4
_SCRATCH = -40

_ALLOW = 1


class KernelOffsets(NamedTuple):
    """Where this kernel keeps what leads from a task to the identity of its pid namespace."""

    task_namespaces: int
    pid_namespace: int
    inode: int
    init: int
    parent: int
    start_time: int

    @classmethod
    def of(cls, types: KernelTypes) -> KernelOffsets:
        return cls(
            types.offset("task_struct", "nsproxy"),
            types.offset("nsproxy", "pid_ns_for_children"),
            types.offset("pid_namespace", "ns", "inum"),
            types.offset("pid_namespace", "child_reaper"),
            types.offset("pid_namespace", "parent"),
            types.offset("task_struct", "start_boottime"),
        )


def packed(address: str) -> bytes:
    """Return an address as the table has it. IPv4 is mapped to IPv6, as a dual-stack socket would give it."""
    if ":" in address:
        return socket.inet_pton(socket.AF_INET6, address.partition("%")[0])
    return _IPV4_PREFIX + socket.inet_pton(socket.AF_INET, address)


def assemble(hook: CgroupHook, table: int, offsets: KernelOffsets) -> bytes:
    """Return the program for one hook. `table` is the descriptor of its map."""
    connects = hook in (CgroupHook.CONNECT4, CgroupHook.CONNECT6)
    is_ipv6 = hook in (CgroupHook.BIND6, CgroupHook.CONNECT6)
    # Each word of the address: its offset in the call's context, and in the table's 16 bytes.
    words = [(_CALL_IPV6 + offset, offset) for offset in range(0, 16, 4)] if is_ipv6 else [(_CALL_IPV4, 12)]
    call = R6
    namespace = R7
    code = Assembler()

    def read(to: int, size: int, base: int, offset: int) -> None:
        """Copy kernel memory to the stack. A failed read gives zeros."""
        code.point(R3, base, offset)
        code.point(R1, FRAME, to)
        code.set(R2, size)
        code.call(_READ_KERNEL)

    def follow(to: int, base: int, offset: int) -> None:
        """Load 8 bytes of kernel memory, usually a pointer, into a register."""
        read(_SCRATCH, 8, base, offset)
        code.load64(to, FRAME, _SCRATCH)

    def look_up() -> None:
        code.set_map(R1, table)
        code.point(R2, FRAME, _INODE)
        code.call(_LOOK_UP)
        code.jump_unless_equal(R0, 0, "found")

    code.copy(call, R1)
    if connects:  # answers to UDP would come from an address that the job has not asked
        code.load32(R0, call, _CALL_TYPE)
        code.jump_unless_equal(R0, socket.SOCK_STREAM, "unchanged")

    # Fill in the key's address and kind. An IPv6 address overwrites the prefix.
    for index, word in enumerate(struct.unpack("=3i", _IPV4_PREFIX)):
        code.store32_value(FRAME, _ADDRESS + 4 * index, word)
    for in_call, in_table in words:
        code.load32(R0, call, in_call)
        code.store32(FRAME, _ADDRESS + in_table, R0)
    code.store32_value(FRAME, _KIND, CONNECT if connects else BIND)

    # Look the key up for the caller's pid namespace, and then for those above it.
    code.call(_CURRENT_TASK)
    follow(namespace, R0, offsets.task_namespaces)
    follow(namespace, namespace, offsets.pid_namespace)
    for _ in range(_NESTED_NAMESPACES):
        code.jump_if_equal(namespace, 0, "unchanged")
        read(_INODE, 4, namespace, offsets.inode)
        follow(R8, namespace, offsets.init)
        follow(R8, R8, offsets.start_time)
        code.divide(R8, _NANOSECONDS_PER_TICK)
        code.store32(FRAME, _TICKS, R8)
        # An entry for this very port comes before the one for any port.
        if connects:
            code.load32(R0, call, _CALL_PORT)
            code.store32(FRAME, _PORT, R0)
            look_up()
        code.store32_value(FRAME, _PORT, 0)
        look_up()
        follow(namespace, namespace, offsets.parent)
    code.jump("unchanged")

    # R0 points to the entry's value. Copy its address into the call.
    code.label("found")
    for in_call, in_table in words:
        code.load32(R1, R0, in_table)
        code.store32(call, in_call, R1)
    code.label("unchanged")
    code.exit(_ALLOW)
    return code.encode()
