"""The pack: an object that holds many stored chunks, with its own index at the end.

    header   magic, version; of an encrypted pack also its salt
    frames   the stored chunks, one after the other without gaps
    footer   one entry per frame: id, offset, stored size, raw size, codec
    trailer  where the footer is, how many entries, its checksum, magic

In an encrypted pack each frame, and the footer as a whole, is encrypted (`encryption/cipher.py`).
All integers are little-endian. docs/internals/repository.md has the offsets.
"""

from __future__ import annotations

import secrets
import struct
from dataclasses import dataclass

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.encryption.cipher import SALT_SIZE, TAG_SIZE, PackCipher, RepositoryCipher
from cw_snapshot.storage.errors import (
    IntegrityError,
    ObjectTooShortError,
    PackDamagedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.chunker import MAX_CHUNK_SIZE
from cw_snapshot.storage.pages import PAGE_SIZE, Bytes

VERSION = 1
ENCRYPTED_VERSION = 2
MAX_PACK_SIZE = (1 << 32) - 1
"""Largest pack in bytes, so that offsets fit in 32 bits in memory."""

_MAGIC = b"CWSNPACK"
_END_MAGIC = b"CWSNPEND"
_HEADER = struct.Struct("<8sII")
_ENTRY = struct.Struct("<32sQIIB7x")
_TRAILER = struct.Struct("<QII32s8s")

HEADER_SIZE = _HEADER.size
"""Size of a pack's header in bytes, not counting the encryption salt that follows it in an encrypted pack."""
ENTRY_SIZE = _ENTRY.size
TRAILER_SIZE = _TRAILER.size

ENTRY = np.dtype(
    {
        "names": ["id", "offset", "stored", "raw", "codec"],
        "formats": [("<u8", (4,)), "<u8", "<u4", "<u4", "u1"],
        "offsets": [0, 32, 40, 44, 48],
        "itemsize": ENTRY_SIZE,
    }
)
"""The numpy dtype of one chunk's entry in the list at the end of a pack (its footer), byte for byte as
stored.
"""

Entries = NDArray[np.void]
"""The list of a pack's chunks, as an array of dtype `ENTRY`: the id, offset, sizes and codec of each."""


@dataclass(frozen=True)
class Footer:
    """The list of a pack's chunks, stored at its end. The index has a copy."""

    entries: Entries
    salt: bytes = b""
    """The pack's encryption salt; empty if it is not encrypted."""

    def check(self, size: int, name: str, damaged: type[IntegrityError]) -> None:
        """Raise an error of the class `damaged` unless the chunks that this footer lists exactly fill the
        data area of a pack of `size` bytes, without gap or overlap.
        """
        overhead = TAG_SIZE if self.salt else 0
        first = HEADER_SIZE + len(self.salt)
        frames_end = size - TRAILER_SIZE - len(self.entries) * ENTRY_SIZE - overhead
        offset, raw = self.entries["offset"], self.entries["raw"]
        stored = self.entries["stored"].astype(np.uint64)
        begins = first + np.cumsum(stored) - stored
        if first + int(stored.sum()) != frames_end or not np.array_equal(offset, begins):
            raise damaged(name=name, what="its entries do not cover its frames")
        if (raw % PAGE_SIZE != 0).any() or (raw == 0).any() or (raw > MAX_CHUNK_SIZE).any():
            raise damaged(name=name, what="an entry has an invalid chunk size")
        if (stored > raw.astype(np.uint64) + overhead).any() or (stored <= overhead).any():
            raise damaged(name=name, what="an entry has an invalid stored size")


@dataclass(frozen=True)
class Frame:
    """One compressed chunk, with its id, codec and uncompressed size."""

    chunk: bytes
    codec: int
    raw_size: int
    data: Bytes


def pack_capacity(target: int, max_chunk: int, max_entries: int) -> int:
    """Return the size in bytes of a buffer in which one pack can be built. A pack is closed only once it has
    reached `target` bytes, so there must be room for one more chunk, and for the list of chunks at its end.
    """
    tags_and_salt = SALT_SIZE + (max_entries + 1) * TAG_SIZE
    return HEADER_SIZE + target + max_chunk + max_entries * ENTRY_SIZE + TRAILER_SIZE + tags_and_salt


class PackBuilder:
    """Builds one pack in a memory buffer: `reserve` assigns each compressed chunk its place, `fill` copies it
    there, and `finish` ends the pack. Only `fill` is thread-safe.
    """

    def __init__(self, buffer: memoryview, cipher: PackCipher, *, target: int, max_entries: int) -> None:
        self._buffer = buffer
        self._cipher = cipher
        self._target = target
        self._max_entries = max_entries
        self._footer = bytearray()
        version = ENCRYPTED_VERSION if cipher.salt else VERSION
        # The random bits make the name, which is a hash, unique: a prune may be about to delete a pack with
        # the same chunks.
        _HEADER.pack_into(buffer, 0, _MAGIC, version, secrets.randbits(32))
        self._fill = HEADER_SIZE + len(cipher.salt)
        buffer[HEADER_SIZE : self._fill] = cipher.salt

    @property
    def size(self) -> int:
        """The pack's size so far in bytes, without the list of chunks that will end it."""
        return self._fill

    @property
    def full(self) -> bool:
        """Whether the pack has reached its target size or its limit of chunks."""
        return (
            self._fill - HEADER_SIZE >= self._target or len(self._footer) // ENTRY_SIZE >= self._max_entries
        )

    @property
    def footer(self) -> Footer:
        """The pack's footer, which lists the chunks added so far, as `read_footer` will return it."""
        return Footer(np.frombuffer(bytes(self._footer), dtype=ENTRY), self._cipher.salt)

    def reserve(self, frame: Frame) -> int:
        """Reserve space in the pack for the next compressed chunk, and return the offset to pass to
        `fill`.
        """
        at = self._fill
        stored = len(frame.data) + self._cipher.overhead
        self._footer += _ENTRY.pack(frame.chunk, at, stored, frame.raw_size, frame.codec)
        self._fill += stored
        return at

    def fill(self, at: int, frame: Frame) -> None:
        """Encrypt or copy a compressed chunk into the space that `reserve` gave it in the pack. Several
        threads may do so at once, in any order.
        """
        self._cipher.encrypt(frame.data, at, self._buffer[at : at + len(frame.data) + self._cipher.overhead])

    def finish(self) -> tuple[str, memoryview]:
        """End the pack with its list of chunks (footer) and the trailer that locates that list. Returns the
        pack's digest, the hash that names it, and a view of the whole pack. Call it once, after all chunks
        are copied in.

        The digest leaves out the chunks' data. It need not cover that: the footer has each chunk's hash,
        which is checked whenever the chunk is read.
        """
        end = self._fill + len(self._footer) + self._cipher.overhead
        footer = self._buffer[self._fill : end]
        self._cipher.encrypt(self._footer, self._fill, footer)
        count = len(self._footer) // ENTRY_SIZE
        _TRAILER.pack_into(self._buffer, end, self._fill, count, 0, blake3(footer).digest(), _END_MAGIC)
        pack = self._buffer[: end + TRAILER_SIZE]
        head = pack[: HEADER_SIZE + len(self._cipher.salt)]
        return blake3(head).update(pack[self._fill :]).hexdigest(), pack


def read_footer(
    backend: Backend, name: str, size: int, cipher: RepositoryCipher, *, tail_guess: int = 64 << 10
) -> Footer:
    """Read the list of chunks at the end of the pack `name`, which has `size` bytes, in two or three small
    requests.

    :raises PackDamagedError: it is not a whole pack of this repository.
    """
    if not HEADER_SIZE + TRAILER_SIZE <= size <= MAX_PACK_SIZE:
        raise PackDamagedError(name=name, what=f"{size} bytes can't be a pack")
    try:
        own = _read_header(backend, name, cipher)
        tail_size = min(size, tail_guess)
        tail = memoryview(backend.get_range(name, size - tail_size, tail_size))
        footer_size = parse_trailer(tail[-TRAILER_SIZE:], name, size, own)
        if footer_size + TRAILER_SIZE > tail_size:
            begin = size - TRAILER_SIZE - footer_size
            tail = memoryview(backend.get_range(name, begin, footer_size + TRAILER_SIZE))
    except ObjectTooShortError as error:
        raise PackDamagedError(name=name, what="it was truncated") from error
    return parse_footer(tail[-TRAILER_SIZE - footer_size :], name, own)


def _read_header(backend: Backend, name: str, cipher: RepositoryCipher) -> PackCipher:
    """Read and validate a pack's header, and return the pack's cipher."""
    magic, version, _ = _HEADER.unpack(backend.get_range(name, 0, HEADER_SIZE))
    if magic != _MAGIC:
        raise PackDamagedError(name=name, what="it does not begin like a pack")
    supported = ENCRYPTED_VERSION if cipher.encrypts else VERSION
    if version != supported:
        raise UnsupportedFormatError(name=name, found=f"version {version}", supported=f"version {supported}")
    return cipher.for_pack(bytes(backend.get_range(name, HEADER_SIZE, SALT_SIZE)) if cipher.encrypts else b"")


def parse_trailer(data: Bytes, name: str, size: int, cipher: PackCipher) -> int:
    """Return the size in bytes of a pack's footer (its list of chunks), given the last `TRAILER_SIZE` bytes
    of a pack of `size` bytes.
    """
    footer_at, count, _, _, magic = _TRAILER.unpack(data)
    if magic != _END_MAGIC:
        raise PackDamagedError(name=name, what="it does not end like a pack; it may be truncated")
    footer_size = int(count) * ENTRY_SIZE + cipher.overhead
    if footer_at < HEADER_SIZE + len(cipher.salt) or footer_at + footer_size + TRAILER_SIZE != size:
        raise PackDamagedError(name=name, what="its trailer points outside of it")
    return footer_size


def parse_footer(data: memoryview, name: str, cipher: PackCipher) -> Footer:
    """Verify, decrypt and parse a pack's footer, its list of chunks. `data` is the pack from the footer to
    its end.
    """
    footer_at, _, _, checksum, _ = _TRAILER.unpack(data[-TRAILER_SIZE:])
    footer = data[:-TRAILER_SIZE]
    if blake3(footer).digest() != checksum:
        raise PackDamagedError(name=name, what="its footer does not match its checksum")
    try:
        entries = np.frombuffer(cipher.decrypt(footer, footer_at), dtype=ENTRY)
    except ValueError as error:
        raise PackDamagedError(name=name, what=f"its footer can't be opened: {error}") from error
    found = Footer(entries, cipher.salt)
    found.check(footer_at + len(footer) + TRAILER_SIZE, name, PackDamagedError)
    return found
