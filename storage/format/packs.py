"""The pack: an object that holds many stored chunks, with its own index at the end.

    header   magic, version; of an encrypted pack also its salt
    frames   the stored chunks, one after the other without gaps
    footer   one entry per frame: id, offset, stored size, raw size, codec
    trailer  where the footer is, how many entries, its checksum, magic

In an encrypted pack each frame, and the footer as a whole, is encrypted (`encryption/cipher.py`).
All integers are little-endian. docs/internals/repository.md has the offsets.

A pack's key follows from its salt, and a frame's nonce is its offset. The same key and nonce must never
encrypt different data. But a process that fills a pack may itself be part of a job that is taken, such as a
training that stores checkpoints. After a restore it would fill the same pack a second time, with other
chunks. So a full pack is encrypted again, with a salt that is chosen only then (`PackBuilder.rekey`). Only a
take's own processes skip that, since they are never restored.
"""

from __future__ import annotations

import ctypes
import secrets
import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, compress
from typing import Literal

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.encryption.cipher import SALT_SIZE, TAG_SIZE, PackCipher, RepositoryCipher
from cw_snapshot.storage.errors import (
    IntegrityError,
    ObjectTooShortError,
    PackDamagedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.chunker import MAX_CHUNK_SIZE
from cw_snapshot.storage.format.native import LIBRARY, address, pack_secret
from cw_snapshot.storage.pages import PAGE_SIZE, Bytes

VERSION = 1
ENCRYPTED_VERSION = 2
MAX_PACK_SIZE = (1 << 32) - 1
"""Largest pack in bytes, so that offsets fit in 32 bits in memory."""

_MAGIC = b"CWSNPACK"
_END_MAGIC = b"CWSNPEND"
_HEADER = struct.Struct("<8sII")  # magic, version, random bits
_TRAILER = struct.Struct("<QII32s8s")  # footer's offset, number of entries, reserved, checksum, magic
_TRAILER_END = struct.Struct("<I32s8s")
"""The trailer from its reserved word on."""

HEADER_SIZE = _HEADER.size
"""Size of a pack's header in bytes, not counting the encryption salt that follows it in an encrypted pack."""
ENTRY_SIZE = 56
TRAILER_SIZE = _TRAILER.size

_OFFSETS = {"id": 0, "offset": 32, "stored": 40, "raw": 44, "codec": 48}
ENTRY = np.dtype(
    {
        "names": list(_OFFSETS),
        "formats": [("<u8", (4,)), "<u8", "<u4", "<u4", "u1"],
        "offsets": list(_OFFSETS.values()),
        "itemsize": ENTRY_SIZE,
    }
)
"""The numpy dtype of one chunk's entry in the list at the end of a pack (its footer), byte for byte as
stored.
"""

_WHOLE_ENTRY = struct.Struct(f"{ENTRY_SIZE}s")
_ENTRY_ID = struct.Struct(f"32s{ENTRY_SIZE - 32}x")

_fill_pack = LIBRARY.cw_fill_pack
_fill_pack.restype = ctypes.c_bool
_fill_pack.argtypes = [
    ctypes.c_void_p,  # the pack's secret
    ctypes.c_void_p,  # the chunks' data
    ctypes.c_void_p,  # their entries
    ctypes.c_size_t,  # their number
    ctypes.c_void_p,  # the pack's buffer
    ctypes.c_size_t,  # the offset in it
]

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
        frames_start = HEADER_SIZE + len(self.salt)
        frames_end = size - TRAILER_SIZE - len(self.entries) * ENTRY_SIZE - overhead
        offset = self.entries["offset"]
        raw = self.entries["raw"]
        stored = self.entries["stored"].astype(np.uint64)
        expected_offsets = frames_start + np.cumsum(stored) - stored
        if frames_start + int(stored.sum()) != frames_end or not np.array_equal(offset, expected_offsets):
            raise damaged(name=name, what="its entries do not cover its frames")
        is_whole_pages = (raw % PAGE_SIZE == 0).all() and (raw != 0).all()
        if not is_whole_pages or (raw > MAX_CHUNK_SIZE).any():
            raise damaged(name=name, what="an entry has an invalid chunk size")
        if (stored > raw.astype(np.uint64) + overhead).any() or (stored <= overhead).any():
            raise damaged(name=name, what="an entry has an invalid stored size")


def _column(entries: memoryview, name: str, kind: Literal["I", "Q"]) -> memoryview:
    """View one field of a footer's entries, which are given as bytes, as numbers of the type `kind`."""
    words = entries.cast(kind)
    return words[_OFFSETS[name] // words.itemsize :: ENTRY_SIZE // words.itemsize]


class Frames:
    """Chunks in one buffer, on their way into a pack.

    It uses Python's built-in iterators, not numpy. Each step of a batch pushes numpy's code out of the CPU's
    caches, so that even its smallest calls would hold the GIL for up to 100 µs.

    :param entries: one `ENTRY` for each chunk, as bytes. Its offset is in `data`, and its stored size is
        without encryption.
    """

    def __init__(self, data: memoryview, entries: memoryview) -> None:
        self.data = data
        self.entries = entries

    def __len__(self) -> int:
        return len(self.entries) // ENTRY_SIZE

    def ids(self) -> list[bytes]:
        return list(chain.from_iterable(_ENTRY_ID.iter_unpack(self.entries)))

    def sizes(self, which: Literal["raw", "stored"]) -> Sequence[int]:
        return _column(self.entries, which, "I")

    def split(self, count: int) -> tuple[Frames, Frames]:
        """Return the first `count` chunks, and the others."""
        boundary = count * ENTRY_SIZE
        return Frames(self.data, self.entries[:boundary]), Frames(self.data, self.entries[boundary:])

    def select(self, wanted: Iterable[bool]) -> Frames:
        """Return the chunks for which `wanted` is true."""
        entries = chain.from_iterable(compress(_WHOLE_ENTRY.iter_unpack(self.entries), wanted))
        return Frames(self.data, memoryview(bytearray().join(entries)))


def pack_capacity(target: int, max_chunk: int, max_entries: int) -> int:
    """Return the size in bytes of a buffer in which one pack can be built. A pack is closed only once it has
    reached `target` bytes, so there must be room for one more chunk, and for the list of chunks at its end.
    """
    tags_and_salt = SALT_SIZE + (max_entries + 1) * TAG_SIZE
    return HEADER_SIZE + target + max_chunk + max_entries * ENTRY_SIZE + TRAILER_SIZE + tags_and_salt


class PackBuilder:
    """Builds one pack in a memory buffer: `reserve` assigns compressed chunks their place, `fill` copies them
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
        self._frames_end = HEADER_SIZE + len(cipher.salt)
        buffer[HEADER_SIZE : self._frames_end] = cipher.salt

    @property
    def size(self) -> int:
        """The pack's size so far in bytes, without the list of chunks that will end it."""
        return self._frames_end

    @property
    def full(self) -> bool:
        """Whether the pack has reached its target size or its limit of chunks."""
        entry_count = len(self._footer) // ENTRY_SIZE
        return self._frames_end - HEADER_SIZE >= self._target or entry_count >= self._max_entries

    @property
    def footer(self) -> Footer:
        """The pack's footer, which lists the chunks added so far, as `read_footer` will return it."""
        return Footer(np.frombuffer(bytes(self._footer), dtype=ENTRY), self._cipher.salt)

    def reserve(self, frames: Frames) -> tuple[int, int]:
        """Reserve space for `frames`, from the first on, until all have space or the pack is full. Return the
        offset to pass to `fill`, and the number of frames that got space.
        """
        # Each chunk grows by its authentication tag. `map` adds that without a loop in Python.
        stored = array("I", map(self._cipher.overhead.__add__, frames.sizes("stored")))
        offsets = array("Q", accumulate(stored, initial=self._frames_end))
        count = bisect_left(offsets, HEADER_SIZE + self._target)
        free_entries = self._max_entries - len(self._footer) // ENTRY_SIZE
        count = min(count, len(frames), free_entries)
        if offsets[count] > len(self._buffer):
            raise InternalError(what="a chunk does not fit into its pack's buffer")

        entries = memoryview(bytearray(frames.entries[: count * ENTRY_SIZE]))
        _column(entries, "offset", "Q")[:] = offsets[:count]
        _column(entries, "stored", "I")[:] = stored[:count]
        self._footer += entries
        self._frames_end = offsets[count]
        return offsets[0], count

    def fill(self, offset: int, frames: Frames) -> None:
        """Encrypt or copy compressed chunks into the space that `reserve` gave them in the pack, in one C
        call without the GIL. Several threads may do so at once, in any order.
        """
        data = address(frames.data)
        entries = address(frames.entries)
        secret = pack_secret(self._cipher)
        if not _fill_pack(secret, data, entries, len(frames), address(self._buffer), offset):
            raise InternalError(what="OpenSSL could not encrypt with AES-256-GCM")

    def rekey(self, cipher: PackCipher) -> None:
        """Encrypt the chunks again, with another salt. Call it after all are copied in, and then `finish`."""
        for offset, stored in self.footer.entries[["offset", "stored"]].tolist():
            part = self._buffer[offset : offset + stored]
            cipher.encrypt(self._cipher.decrypt(part, offset), offset, part)
        self._buffer[HEADER_SIZE : HEADER_SIZE + len(cipher.salt)] = cipher.salt
        self._cipher = cipher

    def finish(self, folder: str = "") -> tuple[str, memoryview]:
        """End the pack with its list of chunks (footer) and the trailer that locates that list. Returns the
        pack's digest, the hash that names it, and a view of the whole pack. Call it once, after all chunks
        are copied in.

        The digest leaves out the chunks' data. It need not cover that: the footer has each chunk's hash,
        which is checked whenever the chunk is read.

        :param folder: two digits with which the digest is to begin, since they decide the pack's folder in
            the store; "" for any. The trailer's reserved word is counted up until the digest fits, which
            takes 256 short hashes on average. So the name stays a true hash.
        """
        end = self._frames_end + len(self._footer) + self._cipher.overhead
        footer = self._buffer[self._frames_end : end]
        self._cipher.encrypt(self._footer, self._frames_end, footer)
        count = len(self._footer) // ENTRY_SIZE
        checksum = blake3(footer).digest()
        _TRAILER.pack_into(self._buffer, end, self._frames_end, count, 0, checksum, _END_MAGIC)
        pack = self._buffer[: end + TRAILER_SIZE]

        head = pack[: HEADER_SIZE + len(self._cipher.salt)]
        hash_before_ending = blake3(head).update(pack[self._frames_end : -_TRAILER_END.size])
        reserved = 0
        while True:
            ending = _TRAILER_END.pack(reserved, checksum, _END_MAGIC)
            digest = hash_before_ending.copy().update(ending).hexdigest()
            if digest.startswith(folder):
                pack[-_TRAILER_END.size :] = ending
                return digest, pack
            reserved += 1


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
        pack_cipher = _read_header(backend, name, cipher)
        tail_size = min(size, tail_guess)
        tail = memoryview(backend.get_range(name, size - tail_size, tail_size))
        footer_size = parse_trailer(tail[-TRAILER_SIZE:], name, size, pack_cipher)
        if footer_size + TRAILER_SIZE > tail_size:
            begin = size - TRAILER_SIZE - footer_size
            tail = memoryview(backend.get_range(name, begin, footer_size + TRAILER_SIZE))
    except ObjectTooShortError as error:
        raise PackDamagedError(name=name, what="it was truncated") from error
    return parse_footer(tail[-TRAILER_SIZE - footer_size :], name, pack_cipher)


def _read_header(backend: Backend, name: str, cipher: RepositoryCipher) -> PackCipher:
    """Read and validate a pack's header, and return the pack's cipher."""
    start = bytes(backend.get_range(name, 0, HEADER_SIZE + (SALT_SIZE if cipher.encrypts else 0)))
    magic, version, _ = _HEADER.unpack_from(start)
    if magic != _MAGIC:
        raise PackDamagedError(name=name, what="it does not begin like a pack")
    supported = ENCRYPTED_VERSION if cipher.encrypts else VERSION
    if version != supported:
        raise UnsupportedFormatError(name=name, found=f"version {version}", supported=f"version {supported}")
    return cipher.for_pack(start[HEADER_SIZE:])


def parse_trailer(data: Bytes, name: str, size: int, cipher: PackCipher) -> int:
    """Return the size in bytes of a pack's footer (its list of chunks), given the last `TRAILER_SIZE` bytes
    of a pack of `size` bytes.
    """
    footer_offset, count, _, _, magic = _TRAILER.unpack(data)
    if magic != _END_MAGIC:
        raise PackDamagedError(name=name, what="it does not end like a pack; it may be truncated")
    footer_size = int(count) * ENTRY_SIZE + cipher.overhead
    if footer_offset < HEADER_SIZE + len(cipher.salt) or footer_offset + footer_size + TRAILER_SIZE != size:
        raise PackDamagedError(name=name, what="its trailer points outside of it")
    return footer_size


def parse_footer(data: memoryview, name: str, cipher: PackCipher) -> Footer:
    """Verify, decrypt and parse a pack's footer, its list of chunks. `data` is the pack from the footer to
    its end.
    """
    footer_offset, _, _, checksum, _ = _TRAILER.unpack(data[-TRAILER_SIZE:])
    stored_footer = data[:-TRAILER_SIZE]
    if blake3(stored_footer).digest() != checksum:
        raise PackDamagedError(name=name, what="its footer does not match its checksum")
    try:
        entries = np.frombuffer(cipher.decrypt(stored_footer, footer_offset), dtype=ENTRY)
    except ValueError as error:
        raise PackDamagedError(name=name, what=f"its footer can't be opened: {error}") from error
    parsed_footer = Footer(entries, cipher.salt)
    parsed_footer.check(footer_offset + len(stored_footer) + TRAILER_SIZE, name, PackDamagedError)
    return parsed_footer
