"""ELF files as linkers make them, and as none does."""

from __future__ import annotations

import random
import struct

BUILD_ID = 3
"""NT_GNU_BUILD_ID, the type of the note (elf.h)."""


def note(kind: int, data: bytes, name: bytes = b"GNU\0") -> bytes:
    padded = (part + b"\0" * (-len(part) % 4) for part in (name, data))
    return struct.pack("<III", len(name), len(data), kind) + b"".join(padded)


def elf(*segments: tuple[int, bytes], behind: bytes = b"", wide: bool = True, padding: int = 64) -> bytes:
    """An ELF file of program headers and what they describe.

    :param segments: type (4: notes) and content.
    :param behind: what follows the last one, in no segment.
    :param wide: of 64 bits, else of 32.
    """
    header_size, entry_size = (64, 56) if wide else (52, 32)
    at = header_size + entry_size * len(segments)
    table = b""
    for kind, content in segments:
        size = len(content)
        table += (
            struct.pack("<IIQQQQQQ", kind, 4, at, at, at, size, size, 4)
            if wide
            else struct.pack("<IIIIIIII", kind, at, at, at, size, size, 4, 4)
        )
        at += size
    magic = b"\x7fELF" + bytes([2 if wide else 1, 1, 1]).ljust(12, b"\0")
    header = struct.pack(
        "<HHIQQQIHHHHHH" if wide else "<HHIIIIIHHHHHH",
        *(3, 62 if wide else 3, 1, 0, header_size, 0, 0, header_size, entry_size, len(segments), 0, 0, 0),
    )
    return magic + header + table + b"".join(content for _, content in segments) + behind + b"\0" * padding


def damaged(chance: random.Random) -> bytes:
    """A file that is an ELF file but for some bytes, most of them where notes are described."""
    notes = [note(chance.choice((1, 3, 4)), chance.randbytes(chance.randrange(1, 40))) for _ in range(3)]
    cut = chance.randrange(4)
    whole = b"".join(notes[:cut])
    data = bytearray(elf((1, b"code"), (4, whole), behind=b"".join(notes[cut:]), wide=chance.random() < 0.7))
    for _ in range(chance.randrange(4)):
        at = chance.randrange(5, min(len(data), 320))
        data[at] = chance.choice((0, 1, 3, 4, 16, 64, 127, 128, 255, chance.randrange(256)))
    return bytes(data[: chance.randrange(1, len(data))] if chance.random() < 0.2 else data)
