"""The manifest: lists the streams (each process's memory, and each file) of one tree in a snapshot, and the
chunks that each stream consists of.

    header   magic, version, size of the payload
    payload  one zstd frame: counts, a JSON header, the chunk ids, the extents

The JSON header holds the caller's metadata and the table of streams; each stream owns a range
of the extents. An extent is a run of pages that is one chunk, or ZERO.

`MAX_RATIO` bounds what a hostile object costs its reader: a manifest of 64 KiB decompresses to 20 MiB at
most. A crafted JSON header can take 25 times its size in memory.

numpy is imported only where the tables are used, because a command that reads only metadata starts sooner
without it.
"""

from __future__ import annotations

import secrets
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

import zstandard

from cw_snapshot._system.json_types import Count, NotRequired, TypedDict, checked
from cw_snapshot.storage.backends.layout import is_digest, locations_name, metadata_name
from cw_snapshot.storage.documents import canonical, parse_object
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import ForeignObjectError, ManifestDamagedError, UnsupportedFormatError
from cw_snapshot.storage.format.chunk_ids import ID_BYTES, Ids, ids_from_bytes
from cw_snapshot.storage.format.chunker import MAX_CHUNK_SIZE
from cw_snapshot.storage.format.codec import decompress_exact
from cw_snapshot.storage.pages import ADDRESS_LIMIT, PAGE_SIZE, Bytes

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

VERSION = 1
SCHEMA = "cw-snapshot/manifest/1"
MAX_MANIFEST_SIZE = 1 << 30
"""Largest manifest object that a reader accepts, in bytes."""
MAX_PAYLOAD_SIZE = 2 << 30
"""The most bytes that a reader lets a manifest decompress to: enough for some 40 million runs of pages."""
MAX_HEADER_SIZE = 64 << 20
"""The largest JSON header of a manifest that a reader accepts, in bytes."""
PAYLOAD_ALLOWANCE = 4 << 20
MAX_RATIO = 256
"""The highest compression ratio that a reader accepts in a manifest, so that a small hostile object can't
fill the reader's memory. A manifest may decompress to this many times its stored size, plus a fixed
`PAYLOAD_ALLOWANCE`.

A writer can always stay within the limit by using zstd blocks of 1 KiB, since each block takes at least 4
bytes.
"""
ZSTD_LEVEL = 3
_SHORTEST_WINDOW = zstandard.ZstdCompressionParameters.from_level(ZSTD_LEVEL, window_log=10)
"""zstd parameters with blocks of 1 KiB, which compress less. They are for a manifest that would otherwise
compress better than readers accept (`MAX_RATIO`).
"""

ZERO = 0xFFFFFFFF
"""The value that a manifest has in place of a chunk's number for a run of all-zero pages, which needs no
chunk.
"""

EXTENT = [("start", "<u8"), ("pages", "<u4"), ("chunk", "<u4")]
Extents: TypeAlias = "NDArray[np.void]"
"""An array of a manifest's runs of consecutive pages, with dtype `EXTENT`. Each has its first page's address,
its number of pages, and the position of its chunk in the manifest's list of chunks (`ZERO` for all-zero
pages).
"""

_KIND = "manifest"
_MAGIC = b"CWSNMANI"
_HEADER = struct.Struct("<8sIIQ")  # magic, version, random bits, size of the payload
_COUNTS = struct.Struct("<QQQ")  # size of the JSON header, number of chunks, number of extents
_EXTENT_BYTES = 16
_MAX_NAME = 1024


@dataclass(frozen=True)
class ManifestStream:
    """One stream in a manifest: the memory of a process, or a file."""

    name: str
    size: int | None
    """The file's size in bytes, or None for a process's memory."""
    extents: Extents
    """The runs of pages of this file or process memory, each with its chunk, in address order and without
    overlap.
    """


@dataclass(frozen=True)
class Manifest:
    """The decoded manifest of one tree."""

    metadata: Mapping[str, Any]
    """JSON that the take records about the tree. The storage package does not interpret it."""
    streams: Mapping[str, ManifestStream]
    """The tree's stored files and process memories (streams), by name, in the order in which they were
    stored.
    """
    chunks: Ids
    """The ids of all chunks that the tree uses, each once. The rest of the manifest refers to them by
    position.
    """
    locations: str | None = None
    """The digest of the object that lists the packs which the tree stored or reused. None if there are no
    such packs, or an older cw-snapshot wrote the manifest.
    """


@dataclass(frozen=True)
class ManifestRef:
    """What is needed to load one tree's manifest from the store: its digest and size. It also names the
    objects that were written with the manifest.
    """

    digest: str
    """The hash of the stored manifest, 64 hexadecimal digits. The manifest object is named after it."""
    size: int
    """The size of the manifest object in bytes."""
    index: str | None = None
    """The digest of the index object that lists the packs written with this manifest; None if all chunks were
    already stored.
    """
    locations: str | None = None
    """See `Manifest.locations`."""
    metadata: str | None = None
    """The digest of the object that repeats the manifest's metadata; None for a small manifest."""
    peers: tuple[str, ...] = ()
    """The digests of the locations of all trees in this tree's group, one of which lists each chunk that
    another tree stored for it. Only a commit knows them.
    """
    folders: frozenset[str] | None = None
    """In a large repository, the folders of all packs that the tree relies on; None if those are unknown. A
    writer knows only its own tree's packs, and a commit adds those of the tree's group.
    """

    @property
    def shortcuts(self) -> list[str]:
        """The names of the tree's locations and metadata objects. A reader that lacks them is only slower."""
        names = []
        if self.locations:
            names.append(locations_name(self.locations))
        if self.metadata:
            names.append(metadata_name(self.metadata))
        return names


def check_stream_name(name: str) -> None:
    """Raise ValueError unless `name` can name a stored file or process memory in a manifest: a printable path
    with no empty, `.` or `..` component.
    """
    if not 0 < len(name) <= _MAX_NAME or not name.isprintable():
        raise ValueError(f"{name[:80]!r} can't name a stream")
    if any(part in ("", ".", "..") for part in name.split("/")):
        raise ValueError(f"{name[:80]!r} has a part that is not allowed in a stream name")


def join_zero_extents(extents: Extents) -> Extents:
    """Join adjacent runs of all-zero pages, so that the manifest does not depend on where one read of the
    pages ended and the next began.
    """
    import numpy as np

    if len(extents) < 2:
        return extents
    pages = extents["pages"].astype(np.uint64)
    ends = extents["start"] + pages * np.uint64(PAGE_SIZE)
    is_zero = extents["chunk"] == ZERO
    begins_run = np.ones(len(extents), dtype=np.bool_)
    continues_zeros = is_zero[1:] & is_zero[:-1] & (extents["start"][1:] == ends[:-1])
    begins_run[1:] = ~continues_zeros
    first = np.flatnonzero(begins_run)
    joined_pages = np.add.reduceat(pages, first)
    if (joined_pages >= 1 << 32).any():  # 16 TiB of zeros in one run don't fit an extent's 32-bit count
        return extents
    joined_extents = extents[first]
    joined_extents["pages"] = joined_pages
    return joined_extents


class _StreamJson(TypedDict):
    name: str
    size: NotRequired[Count | None]
    first: Count
    count: Count


class _MetadataHeaderJson(TypedDict):
    schema: str
    repository: str
    metadata: dict[str, Any]


class _ManifestHeaderJson(_MetadataHeaderJson):
    streams: list[_StreamJson]
    locations: NotRequired[Annotated[str, is_digest] | None]


def encode_manifest(manifest: Manifest, cipher: RepositoryCipher) -> Bytes:
    """Return the bytes of the manifest object.

    :raises ValueError: the metadata is not JSON, or the manifest is larger than a reader accepts.
    """
    table: list[_StreamJson] = []
    extent_count = 0
    for stream in manifest.streams.values():
        table.append(
            {"name": stream.name, "size": stream.size, "first": extent_count, "count": len(stream.extents)}
        )
        extent_count += len(stream.extents)
    document: _ManifestHeaderJson = {
        "schema": SCHEMA,
        "repository": cipher.repository_id,
        "metadata": dict(manifest.metadata),
        "streams": table,
    }
    if manifest.locations:
        document["locations"] = manifest.locations
    header = canonical(document)
    header += b" " * (-len(header) % 8)  # so that the tables after it are aligned
    payload = b"".join(
        [
            _COUNTS.pack(len(header), len(manifest.chunks), extent_count),
            header,
            manifest.chunks.tobytes(),
            *(stream.extents.tobytes() for stream in manifest.streams.values()),
        ]
    )

    frame = zstandard.ZstdCompressor(level=ZSTD_LEVEL).compress(payload)
    if len(payload) > _max_payload(len(frame)):
        frame = zstandard.ZstdCompressor(compression_params=_SHORTEST_WINDOW).compress(payload)
    for size, limit in (
        (len(header), MAX_HEADER_SIZE),
        (len(payload), MAX_PAYLOAD_SIZE),
        (_HEADER.size + len(frame), MAX_MANIFEST_SIZE),
    ):
        if size > limit:
            raise ValueError(f"the manifest, or a part of it, would have {size} bytes; {limit} are allowed")
    # The random bits make the name unique, as for a pack.
    return cipher.encrypt(_HEADER.pack(_MAGIC, VERSION, secrets.randbits(32), len(payload)) + frame, _KIND)


def decode_manifest(data: Bytes, name: str, cipher: RepositoryCipher) -> Manifest:
    """Parse the manifest object `name`.

    The sizes that it claims are checked before anything is allocated, so the memory used is bounded by the
    object's real size, plus the arrays that check it and its parsed JSON.

    :raises ManifestDamagedError: it is not a manifest, whatever the bytes.
    :raises ForeignObjectError: it was written for another repository.
    """
    import numpy as np

    try:
        document, id_table, extent_table = _open(data, name, cipher)
        header = checked(document, _ManifestHeaderJson, "its header")
        chunks = ids_from_bytes(id_table)
        extents = np.frombuffer(extent_table, dtype=EXTENT)
        _check_extents(extents, len(chunks))
        streams = _parse_streams(header["streams"], extents)
        return Manifest(header["metadata"], streams, chunks, header.get("locations"))
    except ValueError as error:
        raise ManifestDamagedError(name=name, what=str(error)) from error


def decode_metadata(data: Bytes, name: str, cipher: RepositoryCipher) -> Mapping[str, Any]:
    """Return the metadata in the manifest object `name`. Raises what `decode_manifest` does, but leaves the
    streams unchecked.
    """
    try:
        document, _, _ = _open(data, name, cipher)
        return checked(document, _MetadataHeaderJson, "its header")["metadata"]
    except ValueError as error:
        raise ManifestDamagedError(name=name, what=str(error)) from error


def _open(data: Bytes, name: str, cipher: RepositoryCipher) -> tuple[object, memoryview, memoryview]:
    """Return the JSON header of a manifest of this repository, and the bytes of its ids and extents."""
    payload = _decompress(memoryview(cipher.decrypt(data, _KIND)), name)
    header, chunks, extents = _split(payload)
    schema = checked(header.get("schema"), str, "its schema")
    if schema != SCHEMA:
        raise UnsupportedFormatError(name=name, found=schema[:80], supported=SCHEMA)
    repository_id = checked(header.get("repository"), str, "its repository")
    if repository_id != cipher.repository_id:
        raise ForeignObjectError(name=name, found=repository_id[:80], expected=cipher.repository_id)
    return header, chunks, extents


def _max_payload(frame_size: int) -> int:
    """Return the most bytes that a zstd frame of `frame_size` bytes may decompress to."""
    return PAYLOAD_ALLOWANCE + MAX_RATIO * frame_size


def _decompress(data: memoryview, name: str) -> bytes:
    if len(data) < _HEADER.size:
        raise ValueError("it is too short")
    magic, version, _, size = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise ValueError("it does not begin like a manifest")
    if version != VERSION:
        raise UnsupportedFormatError(name=name, found=f"version {version}", supported=f"version {VERSION}")
    limit = min(MAX_PAYLOAD_SIZE, _max_payload(len(data) - _HEADER.size))
    if not _COUNTS.size <= size <= limit:
        raise ValueError(f"it claims to decompress to {size} bytes; {limit} are allowed")
    return decompress_exact(zstandard.ZstdDecompressor(), data[_HEADER.size :], size)


def _split(payload: bytes) -> tuple[dict[str, Any], memoryview, memoryview]:
    header_size, chunk_count, extent_count = _COUNTS.unpack_from(payload)
    ids_offset = _COUNTS.size + header_size
    extents_offset = ids_offset + chunk_count * ID_BYTES
    if extents_offset + extent_count * _EXTENT_BYTES != len(payload):
        raise ValueError("its tables do not fit its size")
    view = memoryview(payload)
    if header_size > MAX_HEADER_SIZE:
        raise ValueError(f"its header has {header_size} bytes; {MAX_HEADER_SIZE} are allowed")
    header = parse_object(bytes(view[_COUNTS.size : ids_offset]))
    return header, view[ids_offset:extents_offset], view[extents_offset:]


def _check_extents(extents: Extents, chunk_count: int) -> None:
    """Raise ValueError if one of a manifest's runs of pages (extents) is invalid, or two of them give the
    same chunk different lengths.
    """
    import numpy as np

    start = extents["start"]
    pages = extents["pages"].astype(np.uint64)
    chunk = extents["chunk"]
    if (pages == 0).any() or (start % PAGE_SIZE != 0).any():
        raise ValueError("a listed address range is not made of whole pages")
    if (start // PAGE_SIZE + pages > ADDRESS_LIMIT // PAGE_SIZE).any():
        raise ValueError("an extent reaches beyond the last address")
    has_chunk = chunk != ZERO
    chunk = chunk[has_chunk]
    pages = pages[has_chunk]
    if (chunk >= chunk_count).any():
        raise ValueError("an extent names a chunk that is not listed")
    if (pages > MAX_CHUNK_SIZE // PAGE_SIZE).any():
        raise ValueError("a chunk is longer than the maximum")
    # Of several lengths for one chunk, the assignment keeps only one. The others then differ from it.
    lengths = np.zeros(chunk_count, dtype=np.uint64)
    lengths[chunk] = pages
    if (lengths[chunk] != pages).any():
        raise ValueError("two extents disagree about the length of a chunk")


def _parse_streams(table: Sequence[_StreamJson], extents: Extents) -> dict[str, ManifestStream]:
    streams: dict[str, ManifestStream] = {}
    next_extent = 0
    for row in table:
        name = row["name"]
        size = row.get("size")
        first = row["first"]
        count = row["count"]
        check_stream_name(name)
        if name in streams:
            raise ValueError(f'stream "{name}" is listed twice')
        if first != next_extent or first + count > len(extents):
            raise ValueError(f'stream "{name}" does not own its extents')
        stream_extents = extents[first : first + count]
        next_extent += count
        _check_order(stream_extents, name, size)
        streams[name] = ManifestStream(name=name, size=size, extents=stream_extents)
    if next_extent != len(extents):
        raise ValueError("some extents belong to no stream")
    return streams


def _check_order(extents: Extents, name: str, size: int | None) -> None:
    first = extents["start"] // PAGE_SIZE
    ends = first + extents["pages"]
    if (first[1:] < ends[:-1]).any():
        raise ValueError(f'extents of stream "{name}" overlap or are not in order')
    if size is None or not len(ends):
        return
    last_page_offset = (int(ends[-1]) - 1) * PAGE_SIZE
    if last_page_offset >= size:
        raise ValueError(f'stream "{name}" has pages beyond its size')
