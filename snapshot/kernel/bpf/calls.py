"""The commands of bpf(2) for hash maps, and for programs that a cgroup runs at a socket's calls.

The layouts are those of `union bpf_attr` in linux/bpf.h. Every function raises OSError. The caller closes the
descriptors that it gets.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.kernel.architecture import call_number

_HASH_MAP = 1
_LRU_HASH_MAP = 9
_ALLOCATE_ON_DEMAND = 1
_SOCKET_ADDRESS_PROGRAM = 18
_ALLOW_OTHER_PROGRAMS = 2
_MOST_PROGRAMS = 64
_INSTRUCTION_BYTES = 8
_LICENCE = b"Dual MIT/GPL"
"""The kernel lets only a program with a GPL-compatible licence read the current task."""


class CgroupHook(IntEnum):
    BIND4 = 8
    BIND6 = 9
    CONNECT4 = 10
    CONNECT6 = 11
    SENDMSG4 = 14
    SENDMSG6 = 15
    RECVMSG4 = 19
    RECVMSG6 = 20
    GETPEERNAME4 = 29
    GETPEERNAME6 = 30


class _Command(IntEnum):
    MAP_CREATE = 0
    MAP_LOOKUP_ELEM = 1
    MAP_UPDATE_ELEM = 2
    MAP_DELETE_ELEM = 3
    MAP_GET_NEXT_KEY = 4
    PROG_LOAD = 5
    PROG_ATTACH = 8
    PROG_DETACH = 9
    PROG_GET_FD_BY_ID = 13
    MAP_GET_FD_BY_ID = 14
    OBJ_GET_INFO_BY_FD = 15
    PROG_QUERY = 16


class AttachedProgram(NamedTuple):
    hook: CgroupHook
    id: int
    name: str
    first_map: int
    """The id of the first map that it uses; 0 if there is none."""


def _buffer(content: bytes | int) -> ctypes.Array[ctypes.c_char]:
    return ctypes.create_string_buffer(content)


def _call(command: _Command, attributes: bytes | ctypes.Array[ctypes.c_char]) -> int:
    # The kernel writes some results behind the fields that older kernels know.
    buffer = _buffer(attributes.ljust(128, b"\0")) if isinstance(attributes, bytes) else attributes
    return check(LIBC.syscall(call_number("bpf"), command, buffer, len(buffer)), f"bpf {command.name}")


def create_map(name: str, key_size: int, value_size: int, most_entries: int, *, evicts: bool = False) -> int:
    """Create a hash map. One that `evicts` is allocated at once, and drops its least recently used entry."""
    kind, flags = (_LRU_HASH_MAP, 0) if evicts else (_HASH_MAP, _ALLOCATE_ON_DEMAND)
    attributes = struct.pack("=5I8x16s", kind, key_size, value_size, most_entries, flags, name.encode())
    return _call(_Command.MAP_CREATE, attributes)


def open_map(map_id: int) -> int:
    return _call(_Command.MAP_GET_FD_BY_ID, struct.pack("=I", map_id))


def _map_call(
    command: _Command, fd: int, key: bytes | None, value: ctypes.Array[ctypes.c_char] | None
) -> None:
    key_buffer = None if key is None else _buffer(key)
    key_address = 0 if key_buffer is None else ctypes.addressof(key_buffer)
    value_address = 0 if value is None else ctypes.addressof(value)
    _call(command, struct.pack("=I4xQQ", fd, key_address, value_address))


def put(fd: int, key: bytes, value: bytes) -> None:
    _map_call(_Command.MAP_UPDATE_ELEM, fd, key, _buffer(value))


def delete(fd: int, key: bytes) -> None:
    with suppress(FileNotFoundError):
        _map_call(_Command.MAP_DELETE_ELEM, fd, key, None)


def entries(fd: int, key_size: int, value_size: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield a map's keys and values. Nobody may delete entries meanwhile."""
    key = None
    next_key = _buffer(key_size)
    value = _buffer(value_size)
    while True:
        try:
            _map_call(_Command.MAP_GET_NEXT_KEY, fd, key, next_key)
        except FileNotFoundError:
            return
        key = next_key.raw
        _map_call(_Command.MAP_LOOKUP_ELEM, fd, key, value)
        yield key, value.raw


def attach(cgroup: int, hook: CgroupHook, name: str, code: bytes) -> None:
    """Load a program, and attach it beside a cgroup's others. It stays there when this process ends."""
    instructions = _buffer(code)
    licence = _buffer(_LICENCE)
    pointers = (ctypes.addressof(instructions), ctypes.addressof(licence))
    instruction_count = len(code) // _INSTRUCTION_BYTES
    attributes = struct.pack(
        "=IIQQ24x16s4xI", _SOCKET_ADDRESS_PROGRAM, instruction_count, *pointers, name.encode(), hook
    )
    program = _call(_Command.PROG_LOAD, attributes)
    try:
        _call(_Command.PROG_ATTACH, struct.pack("=4I", cgroup, program, hook, _ALLOW_OTHER_PROGRAMS))
    finally:
        os.close(program)


def detach(cgroup: int, attachment: AttachedProgram) -> None:
    program = _call(_Command.PROG_GET_FD_BY_ID, struct.pack("=I", attachment.id))
    try:
        _call(_Command.PROG_DETACH, struct.pack("=3I", cgroup, program, attachment.hook))
    finally:
        os.close(program)


def attached(cgroup: int, hook: CgroupHook) -> Iterator[AttachedProgram]:
    """Yield the programs that are attached to a cgroup itself."""
    ids = (ctypes.c_uint32 * _MOST_PROGRAMS)()
    _call(_Command.PROG_QUERY, struct.pack("=II8xQI", cgroup, hook, ctypes.addressof(ids), len(ids)))
    # The entries that the kernel did not fill are 0.
    for program_id in filter(None, ids):
        with suppress(FileNotFoundError):  # its owner has just removed it
            yield _describe(hook, program_id)


def _describe(hook: CgroupHook, program_id: int) -> AttachedProgram:
    first_map = ctypes.c_uint32()
    layout = struct.Struct("=52xIQ16s")  # of struct bpf_prog_info: nr_map_ids, map_ids, name
    info = _buffer(layout.pack(1, ctypes.addressof(first_map), b""))
    program = _call(_Command.PROG_GET_FD_BY_ID, struct.pack("=I", program_id))
    try:
        _call(_Command.OBJ_GET_INFO_BY_FD, struct.pack("=IIQ", program, layout.size, ctypes.addressof(info)))
    finally:
        os.close(program)
    _, _, padded_name = layout.unpack_from(info)
    name = padded_name.rstrip(b"\0").decode(errors="replace")
    return AttachedProgram(hook, program_id, name, first_map.value)
