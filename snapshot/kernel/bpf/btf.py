"""Finds the offsets of members in this kernel's structures, from its type information
(Documentation/bpf/btf.rst).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

KERNEL_TYPES = Path("/sys/kernel/btf/vmlinux")
_MAGIC = 0xEB9F
_HEADER = struct.Struct("=HBBIIIII")
_TYPE = struct.Struct("=III")
"""struct btf_type: the name's offset, `info` (the kind and the number of items), and a size or type."""
_MEMBER = struct.Struct("=III")
"""struct btf_member: the name's offset, the type's id, and the member's offset in bits."""
_STRUCT = 4
_UNION = 5
_FIXED_BYTES = {1: 4, 3: 12, 14: 4, 17: 4}
"""By kind of type: the bytes that follow its entry. These are int, array, variable and declaration tag."""
_BYTES_PER_ITEM = {4: 12, 5: 12, 6: 8, 13: 8, 15: 12, 19: 12}
"""By kind: the bytes for each item. These are struct, union, enum, prototype, section and 64-bit enum."""
_NEWEST_KIND = 19


class BtfError(ValueError):
    """The type information is damaged or of a newer format, or lacks a member."""


class KernelTypes:
    """The types of one kernel. They are read only as far as needed, since a kernel has over 100,000.

    :raises BtfError: from any method.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        magic, _, _, header_size, types_offset, types_size, names_offset, _ = self._unpack(_HEADER, 0)
        if magic != _MAGIC:
            raise BtfError("the kernel's type information has an unknown format")
        self._names_start = header_size + names_offset
        self._next_position = header_size + types_offset
        self._end = self._next_position + types_size
        self._type_positions: list[int] = []
        """Where each type that has been read begins. Its id is its index plus 1."""
        self._struct_ids: dict[str, int] = {}

    def offset(self, structure: str, *path: str) -> int:
        """Return the offset in bytes of a member, or of a member of that member and so on."""
        while structure not in self._struct_ids:
            self._read_next(f"struct {structure}")
        type_id = self._struct_ids[structure]
        bits = 0
        for name in path:
            for member_name, member_type, member_bits in self._members(type_id):
                if member_name == name:
                    type_id = member_type
                    bits += member_bits
                    break
            else:
                raise BtfError(f"this kernel's struct {structure} has no member {'.'.join(path)}")
        return bits // 8

    def _members(self, type_id: int, depth: int = 8) -> Iterator[tuple[str, int, int]]:
        """Yield the name, type and bit offset of each member, also of those in anonymous members."""
        while len(self._type_positions) < type_id:
            self._read_next(f"type {type_id}")
        if type_id == 0 or depth == 0:  # type 0 is void
            return
        position = self._type_positions[type_id - 1]
        _, info, _ = self._unpack(_TYPE, position)
        if _kind(info) not in (_STRUCT, _UNION):
            return
        for index in range(_item_count(info)):
            name_offset, member_type, bits = self._unpack(
                _MEMBER, position + _TYPE.size + index * _MEMBER.size
            )
            bits &= 0xFFFFFF  # the rest is the size of a bit field
            if name_offset:
                yield self._name(name_offset), member_type, bits
            else:
                inner = self._members(member_type, depth - 1)
                yield from ((name, inner_type, bits + inner_bits) for name, inner_type, inner_bits in inner)

    def _read_next(self, looking_for: str) -> None:
        if self._next_position >= self._end:
            raise BtfError(f"the kernel's type information has no {looking_for}")
        name_offset, info, _ = self._unpack(_TYPE, self._next_position)
        kind = _kind(info)
        if kind > _NEWEST_KIND:
            raise BtfError(f"the kernel's type information has the unknown kind {kind}")
        self._type_positions.append(self._next_position)
        if kind == _STRUCT and name_offset:
            self._struct_ids.setdefault(self._name(name_offset), len(self._type_positions))
        item_bytes = _BYTES_PER_ITEM.get(kind, 0) * _item_count(info)
        self._next_position += _TYPE.size + _FIXED_BYTES.get(kind, 0) + item_bytes

    def _name(self, offset: int) -> str:
        start = self._names_start + offset
        return self._data[start : self._data.find(0, start)].decode(errors="replace")

    def _unpack(self, layout: struct.Struct, position: int) -> tuple[int, ...]:
        try:
            return layout.unpack_from(self._data, position)
        except struct.error as error:
            raise BtfError("the kernel's type information is cut off") from error


def _item_count(info: int) -> int:
    return info & 0xFFFF


def _kind(info: int) -> int:
    return info >> 24 & 0x1F
