"""One rank's manifest: its pieces, or their patches, stored one behind the other in a single stream.

With one stream a model of thousands of small tensors costs no more calls than one of a few large ones. Pieces
begin on pages, so that an unchanged one gives the same chunks again.

A *piece* is a rank's shard of a tensor (`layout.py`), and a *patch* is its change since the last version of
the weights. A *stream* is a named sequence of bytes in a manifest. The repository stores it as it stores a
process's memory, which is why the classes used here speak of trees and pages.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Protocol, TypeVar

import numpy as np

from cw_snapshot._system.destinations import Destination, RunArray
from cw_snapshot._system.json_types import Count, NotRequired, TypedDict, Unchecked, checked
from cw_snapshot.errors import InternalError
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.locations import read_locations
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, UnsupportedFormatError
from cw_snapshot.storage.format.commit import NodeManifest, node_manifests
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import Manifest, ManifestRef
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.pages import PAGE_SIZE, round_up
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.read.planned_copy import PlannedCopy
from cw_snapshot.storage.read.reader import TreeReader, load_manifest
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory
from cw_snapshot.storage.write.stream_writer import WriterSizes, least_memory
from cw_snapshot.storage.write.writer import TreeWriter
from cw_snapshot.tensors.errors import TensorsDamagedError
from cw_snapshot.tensors.host_memory import free_memory, require_memory
from cw_snapshot.tensors.layout import ByteArray, Piece, PieceJson, encode_piece, parse_piece

SCHEMA = "cw-snapshot/tensors/1"
WRITER_MEMORY = 256 << 20
"""The most bytes of buffers that storing one rank's pieces takes, beside the pieces themselves."""
THREADS = 4
"""The most threads of a rank that compress or decompress: its node has other ranks, and data loaders."""

_STREAM = "tensors"
_FILES = "files/"
_WRITERS_OF_A_NODE = 16
"""A writer takes this fraction of the free memory: eight ranks see the same amount, and the training needs
some too."""
_SMALL_SIZES = WriterSizes(read_unit=2 << 20, pack_target=4 << 20)
"""For a process that is short of memory. Smaller packs cost more requests."""
_WRITER_TABLES = 16 << 20
"""The bytes that a writer needs beside its buffers: its threads, zstd's state and the tables of chunks."""
_Result = TypeVar("_Result")


class _PlacedPieceJson(PieceJson):
    at: Count
    size: Count


class _RankMetadataJson(TypedDict):
    schema: str
    pieces: list[_PlacedPieceJson]
    values: dict[str, Any]
    """`CheckpointValues` or `WeightsValues`. The reader that knows the entry's kind checks them."""


class CheckpointValues(TypedDict):
    """What one rank of a checkpoint stores besides its tensors."""

    objects: dict[str, Any]
    """The state's entries that are no tensors, as tagged JSON."""
    paths: dict[str, Unchecked[list[str | int]]]
    """Each entry's keys in the nested state. A load and an export check them by rules of their own."""
    outline: NotRequired[Any]
    """Only from an import (`exchange/flattening.py`)."""


class WeightsValues(TypedDict):
    """What one rank of a keyframe or patch stores besides its tensors."""

    digests: list[str]
    """Of each piece, once this keyframe or patch is applied."""
    aliases: dict[str, str]
    """On rank 0: for each tied tensor, the name under which it is stored."""


class PieceBytes(Protocol):
    """A piece's bytes: an array, or an object that reads each slice when several threads ask for it."""

    def __len__(self) -> int: ...

    def __getitem__(self, wanted: slice, /) -> ByteArray: ...


@dataclass(frozen=True)
class RankManifest:
    """What a rank has stored, for the rank that commits."""

    rank: int
    ref: ManifestRef
    tensors: int
    """How many tensors begin in this rank's pieces, so that the sum over all ranks counts each once."""
    tensor_bytes: int
    stored_bytes: int
    """What the rank has added to the store."""
    intact: bool = False
    """Whether the rank checked at its end that no prune has removed or can soon remove what it needs."""
    packs: frozenset[str] = frozenset()
    """The names of the packs that it needs."""

    def node(self, name: str) -> NodeManifest:
        return node_manifests([name], [self.ref], ())[0]


def write_rank(
    repository: Repository,
    rank: int,
    pieces: Mapping[Piece, PieceBytes],
    metadata: CheckpointValues | WeightsValues,
    *,
    history: TreeHistory | None,
    files: Mapping[str, bytes] | None = None,
) -> RankManifest:
    """Store the bytes given for each piece, and return once they are durable.

    The threads have the caller's priority. The training may wait for them at any time, and without root a
    lower priority can't be raised again.

    :param history: where to find the chunks that need not be stored again. None for patches, which are new
        and compressed already; they are stored with the fewest requests.
    :param files: small files to store with them.
    """
    stopwatch = trash.Stopwatch()
    are_patches = history is None
    broker: ChunkBroker = LocalBroker(ChunkIndex([]))
    if history is not None:
        broker = KnownChunks(repository, history, broker)
    source = _Concatenation(list(pieces.values()), alignment=1 if are_patches else PAGE_SIZE)
    table: list[_PlacedPieceJson] = [
        {**encode_piece(piece), "at": offset, "size": len(data)}
        for (piece, data), offset in zip(pieces.items(), source.starts, strict=True)
    ]
    memory, sizes = _writer_budget(repository, source.size)
    with TreeWriter(
        repository,
        broker,
        threads=THREADS,
        memory=memory,
        sizes=sizes,
        compression=Compression.FAST if are_patches else Compression.AUTO,
        probe=False,
    ) as writer:
        writer.add_stream(_STREAM, source, _STREAM, source.size)
        for name, data in (files or {}).items():
            writer.add_stream(_FILES + name, BytesSource(data), _STREAM, len(data))
        ref = writer.finish(_RankMetadataJson(schema=SCHEMA, pieces=table, values=dict(metadata)))
        # Check that no prune has marked our packs for deletion. That must follow the storing of the manifest:
        # `free_at_once` relies on this order.
        intact = False
        if not are_patches:
            intact = writer.packs_unmarked() and writer.packs_exist() and not stopwatch.late

    return RankManifest(
        rank=rank,
        ref=ref,
        tensors=len({piece.name for piece in pieces if not any(piece.offsets)}),
        tensor_bytes=sum(piece.nbytes for piece in pieces),
        stored_bytes=writer.stats.stored_bytes,
        intact=intact,
        packs=frozenset(writer.needed_packs),
    )


def _writer_budget(repository: Repository, nbytes: int) -> tuple[int, WriterSizes]:
    """Return the bytes and the sizes of a writer's buffers, so that they fit into the free memory.

    :param nbytes: what is to be stored.
    :raises HostMemoryError: not even the smallest buffers fit.
    """
    chunker = repository.config.chunker
    memory = min(WRITER_MEMORY, free_memory() // _WRITERS_OF_A_NODE)
    if memory >= least_memory(WriterSizes(), chunker):
        return memory, WriterSizes()
    minimum = least_memory(_SMALL_SIZES, chunker)
    # Only the part of a buffer that is written takes memory: once as pages, and once in a pack.
    require_memory(min(minimum, 2 * nbytes) + _WRITER_TABLES, "the buffers of a save")
    return max(memory, minimum), _SMALL_SIZES


class _Concatenation:
    """A `PageSource` of arrays, each of which begins at a multiple of `alignment`."""

    reads_in_any_order = True

    def __init__(self, arrays: Sequence[PieceBytes], alignment: int) -> None:
        self._arrays = arrays
        self.starts: list[int] = []
        self.size = 0
        for array in arrays:
            self.starts.append(self.size)
            padding = -len(array) % alignment
            self.size += len(array) + padding

    def runs(self) -> Sequence[tuple[int, int]]:
        return [(0, round_up(self.size))] if self.size else []

    def read_into(self, start: int, buffer: memoryview) -> None:
        target = np.frombuffer(buffer, np.uint8)
        filled = 0
        for number in range(bisect_right(self.starts, start) - 1, len(self.starts)):
            # Where the array begins in the buffer. Negative if it begins before the buffer.
            offset = self.starts[number] - start
            if offset >= len(target):
                break
            part = self._arrays[number][max(-offset, 0) : len(target) - offset]
            part_start = max(offset, 0)
            target[filled:part_start] = 0  # the padding before this array
            filled = part_start + len(part)
            target[part_start:filled] = part
        target[filled:] = 0

    def finish(self) -> None:
        pass


Route = tuple[int, int, int]
"""A position in a stream, a number of bytes, and the address or file offset to which they go."""
Span = tuple[int, ByteArray]
"""A position in a rank's stream, and the array that is to get the bytes from there on."""


@dataclass
class _SpanSink:
    """A `PageSink` for spans, sorted by position. They may overlap."""

    spans: Sequence[Span]

    def destinations(self, data: RunArray) -> Sequence[Destination]:
        return _destinations([(offset, len(array), array.ctypes.data) for offset, array in self.spans])

    def zero(self, runs: RunArray) -> None:
        """Clear what the spans have of these runs of the stream. Each row is a start and a length."""
        starts = runs[:, 0].astype(np.int64)
        ends = starts + runs[:, 1].astype(np.int64)
        for offset, array in self.spans:
            overlapping_rows = range(
                ends.searchsorted(offset, "right"), starts.searchsorted(offset + len(array))
            )
            for row in overlapping_rows:
                array[max(starts[row] - offset, 0) : ends[row] - offset] = 0


def _destinations(routes: Sequence[Route], descriptor: int = -1) -> list[Destination]:
    """Divide sorted routes among destinations, so that no routes of one destination overlap in the stream."""
    layers: list[list[Route]] = []
    for route in routes:
        start, _, _ = route
        for layer in layers:
            last_start, last_size, _ = layer[-1]
            if last_start + last_size <= start:
                layer.append(route)
                break
        else:
            layers.append([route])
    return [Destination(np.array(rows, np.uint64), fd=descriptor) for rows in layers]


@contextmanager
def parsing(entry: str) -> Iterator[None]:
    """Turn a ValueError about the stored content of `entry` into `TensorsDamagedError`."""
    try:
        yield
    except ValueError as error:
        raise TensorsDamagedError(entry=entry, what=str(error)) from error


class RankReader:
    """Reads one rank's manifest.

    :param entry: the commit's name, for messages.
    """

    def __init__(self, repository: Repository, ref: ManifestRef, entry: str) -> None:
        self._repository = repository
        self._ref = ref
        self._entry = entry
        # Fetch the chunks' locations and the manifest at the same time.
        with ThreadPoolExecutor(1) as pool:
            index = pool.submit(self._read_recorded_locations)
            self._manifest = load_manifest(repository, ref)
        self._index = index.result()
        with parsing(entry):
            schema = checked(self._manifest.metadata.get("schema"), str, "its schema")
            if schema != SCHEMA:
                raise UnsupportedFormatError(name=entry, found=schema[:80], supported=SCHEMA)
            fields = checked(self._manifest.metadata, _RankMetadataJson, "its metadata")
            self.metadata = fields["values"]
            self.places = {parse_piece(row): (row["at"], row["size"]) for row in fields["pieces"]}
            """For each piece, the position and size of its bytes, or of its patch, in the stream."""
            stream = self._manifest.streams.get(_STREAM)
            stored_bytes = PAGE_SIZE * int(stream.extents["pages"].sum()) if stream else 0
            if stream is None or stored_bytes != round_up(stream.size or 0):
                raise ValueError("its stream is missing or has a hole")
            if any(offset + size > stored_bytes for offset, size in self.places.values()):
                raise ValueError("a piece lies outside its stream")

    def read(self, spans: Sequence[Span], threads: int = THREADS) -> None:
        """Fill each span's array, from the chunks that these spans touch and no others. All are verified."""
        nonempty_spans = [(offset, array) for offset, array in spans if len(array)]
        spans = sorted(nonempty_spans, key=lambda span: span[0])
        if not spans:
            return
        if not all(array.flags.c_contiguous and array.flags.writeable for _, array in spans):
            raise InternalError(what="tensors can be read only into contiguous, writable arrays")
        part = self._manifest_for([(offset, len(array)) for offset, array in spans])
        self._with_tree(part, lambda tree: tree.restore_pages({_STREAM: _SpanSink(spans)}, threads=threads))

    def plan(self, routes: Iterable[Route]) -> PlannedCopy:
        """Plan the reads for a later :meth:`fill_holes` with these routes."""
        part = self._manifest_for([(offset, size) for offset, size, _ in routes])
        return self._with_tree(part, lambda tree: PlannedCopy(self._repository, tree))

    def fill_holes(self, plan: PlannedCopy, holes: Mapping[int, Sequence[Route]]) -> None:
        """Write ranges of the stream straight into files, which must hold only zeros there. All are verified.

        :param holes: by file descriptor, in the order of the stream.
        """
        destinations = []
        for descriptor, routes in holes.items():
            destinations += _destinations(routes, descriptor)
        try:
            plan.run(destinations)
        except IntegrityError:  # a prune may have moved the chunks
            part = self._manifest_for(
                [(offset, size) for routes in holes.values() for offset, size, _ in routes]
            )
            tree = TreeReader(self._repository, self._ref, manifest=part)
            PlannedCopy(self._repository, tree).run(destinations)

    def _manifest_for(self, ranges: Sequence[tuple[int, int]]) -> Manifest:
        """Return a manifest with only the chunks that these ranges touch. Each is a position and a size."""
        stream = self._manifest.streams[_STREAM]
        starts = stream.extents["start"].astype(np.int64)
        is_touched = np.zeros(len(starts), np.bool_)
        # Search for all ranges at once: each call gives up the GIL, which costs more than the search itself.
        firsts = starts.searchsorted([offset for offset, _ in ranges], "right") - 1
        lasts = starts.searchsorted([offset + size for offset, size in ranges])
        for first, last in zip(firsts.tolist(), lasts.tolist(), strict=True):
            is_touched[first:last] = True
        return replace(self._manifest, streams={_STREAM: replace(stream, extents=stream.extents[is_touched])})

    def files(self) -> dict[str, bytes]:
        """Return the small files that were stored with the pieces, by name."""
        names = [name for name in self._manifest.streams if name.startswith(_FILES)]
        contents = self._with_tree(self._manifest, lambda tree: tree.read_files(names)) if names else {}
        return {name.removeprefix(_FILES): data for name, data in contents.items()}

    def _read_recorded_locations(self) -> ChunkIndex | None:
        """Return the chunks' locations as the writer recorded them. None if they are missing or damaged."""
        with suppress(IntegrityError):
            if self._ref.locations is not None:
                return ChunkIndex(read_locations(self._repository, self._ref.locations))
        return None

    def _with_tree(self, manifest: Manifest, work: Callable[[TreeReader], _Result]) -> _Result:
        """Call `work` with a reader of the manifest.

        First try the packs that the writer named, without asking whether they exist: each request delays a
        replica. If a prune has moved the chunks since, search for them as a restore does.
        """
        if self._index is not None:
            with suppress(IntegrityError):
                return work(TreeReader(self._repository, self._ref, index=self._index, manifest=manifest))
        return work(TreeReader(self._repository, self._ref, manifest=manifest))
