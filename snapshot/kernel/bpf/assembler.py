"""Encodes BPF instructions (Documentation/bpf/standardization/instruction-set.rst). No I/O."""

from __future__ import annotations

import struct

# Registers. A call takes R1 to R5 and destroys them, returns R0, and keeps R6 to R9.
R0 = 0
R1 = 1
R2 = 2
R3 = 3
R4 = 4
R6 = 6
R7 = 7
R8 = 8
FRAME = 10

_INSTRUCTION = struct.Struct("<BBhi")
"""The opcode, the source and destination registers (four bits each), an offset and an immediate value."""
_MAP_DESCRIPTOR = 1


class Assembler:
    """Collects the instructions of one program. Jumps name a label, and go only forward."""

    def __init__(self) -> None:
        self._instructions: list[tuple[int, int, int | str, int]] = []
        self._labels: dict[str, int] = {}

    def _add(self, opcode: int, to: int = 0, source: int = 0, offset: int | str = 0, value: int = 0) -> None:
        self._instructions.append((opcode, source << 4 | to, offset, value))

    def copy(self, to: int, source: int) -> None:
        self._add(0xBF, to, source)

    def set(self, to: int, value: int) -> None:
        self._add(0xB7, to, value=value)

    def point(self, to: int, base: int, offset: int) -> None:
        """Set a register to another one plus an offset."""
        self.copy(to, base)
        self._add(0x07, to, value=offset)

    def divide(self, to: int, value: int) -> None:
        self._add(0x37, to, value=value)

    def mask(self, to: int, value: int) -> None:
        self._add(0x57, to, value=value)

    def set_map(self, to: int, descriptor: int) -> None:
        self._add(0x18, to, _MAP_DESCRIPTOR, value=descriptor)
        self._add(0)  # the upper half of a 64-bit value

    def load32(self, to: int, base: int, offset: int) -> None:
        self._add(0x61, to, base, offset)

    def load64(self, to: int, base: int, offset: int) -> None:
        self._add(0x79, to, base, offset)

    def store32(self, base: int, offset: int, source: int) -> None:
        self._add(0x63, base, source, offset)

    def store64(self, base: int, offset: int, source: int) -> None:
        self._add(0x7B, base, source, offset)

    def store32_value(self, base: int, offset: int, value: int) -> None:
        self._add(0x62, base, offset=offset, value=value)

    def call(self, helper: int) -> None:
        self._add(0x85, value=helper)

    def jump(self, label: str) -> None:
        self._add(0x05, offset=label)

    def jump_if_equal(self, register: int, value: int, label: str) -> None:
        self._add(0x15, register, offset=label, value=value)

    def jump_unless_equal(self, register: int, value: int, label: str) -> None:
        self._add(0x55, register, offset=label, value=value)

    def label(self, name: str) -> None:
        self._labels[name] = len(self._instructions)

    def exit(self, result: int) -> None:
        self.set(R0, result)
        self._add(0x95)

    def encode(self) -> bytes:
        code = b""
        for index, (opcode, registers, offset, value) in enumerate(self._instructions):
            # A jump's distance counts from the instruction after it.
            distance = self._labels[offset] - index - 1 if isinstance(offset, str) else offset
            code += _INSTRUCTION.pack(opcode, registers, distance, value)
        return code
