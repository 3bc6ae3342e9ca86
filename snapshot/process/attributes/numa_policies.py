"""Reads and sets NUMA memory policies (set_mempolicy(2); mm/mempolicy.c, mpol_to_str)."""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.kernel.id_lists import parse_id_list
from cw_snapshot.snapshot.process.attributes.records import MAX_NUMA_NODES, NumaPolicy

_MODES = ("default", "prefer", "bind", "interleave", "local", "prefer (many)", "weighted interleave")
"""The names of the modes in numa_maps. A name's index is its MPOL_ number."""
PREFER = 1
BIND = 2
PREFER_MANY = 5
_FLAGS = {"static": 1 << 15, "balancing": 1 << 13}
"""The bit of each NUMA policy flag, by its name in /proc/PID/numa_maps. `relative` is left out: numa_maps
shows the nodes after that flag has been applied, so setting it again would remap them twice.
"""
MODE_BITS = 0xFF
_LINE = re.compile(
    rf"([0-9a-f]+) ({'|'.join(map(re.escape, reversed(_MODES)))})(?:=([a-z|]+))?(?::([0-9,-]+))?(?:\s|$)"
)
"""Matches `ADDRESS MODE[=FLAGS][:NODES]`. The modes are reversed to try `prefer (many)` before `prefer`."""
_PAST_POLICY = re.compile(rb"\w+ .*(\n|(?<!weighted) [^(])")
"""Matches once enough of a line has been read to hold the whole policy. Two modes' names contain a space."""
_Mask = ctypes.c_ulong * (MAX_NUMA_NODES // 64)


def parse(line: str) -> tuple[int, NumaPolicy] | None:
    """Parse the address and policy from a line of numa_maps. Returns None for a mode that we don't know."""
    match = _LINE.match(line)
    if not match:
        return None
    address, mode, flags, nodes = match.groups("")
    bits = sum({_FLAGS.get(flag, 0) for flag in flags.split("|")})
    return int(address, 16), NumaPolicy(_MODES.index(mode) | bits, parse_id_list(nodes))


def of_mappings(tid: int) -> dict[int, NumaPolicy]:
    """Return the NUMA policy of each memory mapping of a thread's process, by start address. A mapping
    without a policy of its own shows that thread's. This is slow, because the kernel walks all page tables
    for numa_maps.
    """
    with open(f"/proc/{tid}/numa_maps", errors="replace", newline="\n") as lines:  # noqa: PTH123
        return dict(filter(None, map(parse, lines)))


def of_first_mapping(tid: int) -> NumaPolicy | None:
    """Return the NUMA policy in the first line of a thread's numa_maps: the thread's own, unless the first
    mapping has one from mbind(2). It is quick because we read no further, and the kernel walks a mapping's
    page tables only when its line is read (fs/seq_file.c, seq_read_iter).
    """
    fd = os.open(f"/proc/{tid}/numa_maps", os.O_RDONLY | os.O_CLOEXEC)
    try:
        text = os.read(fd, len("00400000 bind:0"))
        while not _PAST_POLICY.match(text):
            more = os.read(fd, 1)
            if not more:
                break
            text += more
    finally:
        os.close(fd)
    parsed = parse(text.decode(errors="replace"))
    if not parsed:
        return None
    _, policy = parsed
    return policy


def mask(policy: NumaPolicy) -> list[int]:
    """Return a policy's nodes as a mask in words of 64 bits, as the kernel takes it."""
    bits = sum(1 << node for node in set(policy.nodes))
    word_mask = (1 << 64) - 1
    return [(bits >> shift) & word_mask for shift in range(0, MAX_NUMA_NODES, 64)]


@contextmanager
def thread_policy(policy: NumaPolicy) -> Iterator[None]:
    """Give the calling thread this NUMA policy until the block ends, if the kernel allows it."""
    old_mode = ctypes.c_int()
    old_nodes = _Mask()
    size = ctypes.c_ulong(MAX_NUMA_NODES + 1)
    get_mempolicy = call_number("get_mempolicy")
    set_mempolicy = call_number("set_mempolicy")
    zero = ctypes.c_ulong(0)
    saved = LIBC.syscall(get_mempolicy, ctypes.byref(old_mode), old_nodes, size, zero, zero) == 0
    changed = saved and LIBC.syscall(set_mempolicy, policy.mode, _Mask(*mask(policy)), size) == 0
    try:
        yield
    finally:
        if changed:
            LIBC.syscall(set_mempolicy, old_mode, old_nodes, size)
