"""A take and a restore beside other jobs' chunks, and the cost of manifests and locations for each chunk."""

from __future__ import annotations

import tempfile
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from benchmarks.report import Row
from benchmarks.scale.costs import Cost, growth, measured
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import node_manifests
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack, encode_index
from cw_snapshot.storage.format.manifest import EXTENT
from cw_snapshot.storage.format.packs import ENTRY, ENTRY_SIZE, HEADER_SIZE, TRAILER_SIZE
from cw_snapshot.storage.pages import PAGE_SIZE, Bytes
from cw_snapshot.storage.read.metadata import load_metadata
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.batches import StoredStream
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of
from cw_snapshot.storage.write.safe_commit import NodeChecks, commit_safely
from cw_snapshot.storage.write.writer import TreeWriter

CHUNKS_PER_PACK = 256
BUFFERS = 128 << 20
JOB = "job"
_LISTED_PER_REQUEST, _BYTES_PER_LISTED = 1000, 300
"""What a listing costs in S3."""


class CountingBackend(DirectoryBackend):
    """A directory that counts requests and the bytes read."""

    requests = transferred = 0
    _counting = threading.Lock()

    def with_cancellation(self, stopped: object) -> CountingBackend:
        return self  # a copy would count for itself

    def _count(self, requests: int, nbytes: int = 0) -> None:
        with self._counting:
            self.requests, self.transferred = self.requests + requests, self.transferred + nbytes

    def put(self, name: str, data: Bytes) -> None:
        self._count(1)
        super().put(name, data)

    def head(self, name: str) -> int | None:
        self._count(1)
        return super().head(name)

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        data = super().get_range(name, offset, length)
        self._count(1, len(data))
        return data

    def list(self, prefix: str) -> Iterator[StoredObject]:
        found = [*super().list(prefix)]
        self._count(1 + len(found) // _LISTED_PER_REQUEST, _BYTES_PER_LISTED * len(found))
        return iter(found)


def _invent_packs(folder: Path, chunks: int, seed: int) -> list[IndexedPack]:
    """Return packs of random chunk ids, and give each a sparse file of its size."""
    rng, packs = np.random.default_rng(seed), []
    for _ in range(chunks // CHUNKS_PER_PACK):
        entries = np.zeros(CHUNKS_PER_PACK, ENTRY)
        entries["id"] = np.frombuffer(rng.bytes(32 * CHUNKS_PER_PACK), "<u8").reshape(-1, 4)
        entries["offset"] = HEADER_SIZE + PAGE_SIZE * np.arange(CHUNKS_PER_PACK)
        entries["stored"] = entries["raw"] = PAGE_SIZE
        size = HEADER_SIZE + CHUNKS_PER_PACK * (PAGE_SIZE + ENTRY_SIZE) + TRAILER_SIZE
        packs.append(IndexedPack(rng.bytes(32).hex(), size, entries, b""))
        path = folder / layout.pack_name(packs[-1].digest)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            file.truncate(size)
    return packs


def _take(repository: Repository, kept: list[IndexedPack], new: list[IndexedPack]) -> None:
    """Do all of a take but its pages: the tree has the chunks of `kept` and of `new`."""
    checks = NodeChecks()
    history = TreeHistory(JOB, 0, tree_of(previous_commit(repository, JOB), 0))
    broker = KnownChunks(repository, history, LocalBroker(ChunkIndex(())))
    ids = np.concatenate([pack.entries["id"] for pack in [*kept, *new]])
    extents = np.zeros(len(ids), EXTENT)
    extents["start"], extents["pages"] = PAGE_SIZE * np.arange(len(ids)), 1
    with TreeWriter(repository, broker, threads=1, memory=BUFFERS) as writer:
        for pack in new:
            writer.add_stored_pack(pack)
        writer.add_stored_stream(StoredStream("memory", None, extents, ids))
        ref = writer.finish({})
    checks.packs_exist = writer.packs_exist()
    nodes = node_manifests(["node"], [ref], ())
    commit_safely(repository, relied_on=checks, nodes=nodes, job=JOB, incarnation=0)


def _restore(repository: Repository) -> None:
    """Do all of a restore but its pages."""
    (node,) = repository.read_commit(repository.find(f"latest:{JOB}")).nodes
    load_metadata(repository, node.ref)
    TreeReader(repository, node.ref).check()


def _costs(own: int, foreign: int, *, traced: bool) -> list[Cost]:
    """Measure a take in which half of `own` chunks are new, and its restore, beside `foreign` chunks.

    :param traced: count memory by allocations, which is exact, and makes the times meaningless.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        backend = CountingBackend(folder)
        repository = Repository.init(backend)
        if foreign:
            data = encode_index(_invent_packs(folder, foreign, 0), repository.cipher)
            backend.put(layout.index_name(layout.content_digest(data)), data)
        first, new = _invent_packs(folder, own, 1), _invent_packs(folder, own // 2, 2)
        _take(repository, [], first)
        works: dict[str, Callable[[], None]] = {
            "a take's manifest and locations": lambda: _take(repository, first[: len(first) // 2], new),
            "a restore's manifest and locations": lambda: _restore(repository),
        }
        costs = []
        for work, run in works.items():
            backend.requests = backend.transferred = 0
            if traced:
                tracemalloc.start()
            with measured(work, "chunk", own) as cost:
                run()
            if traced:
                cost.memory = tracemalloc.get_traced_memory()[1]
                tracemalloc.stop()
            cost.requests, cost.transferred = backend.requests, backend.transferred
            costs.append(cost)
        return costs


def measure(quick: bool) -> list[Cost | Row]:
    small = 100 * CHUNKS_PER_PACK if quick else 400 * CHUNKS_PER_PACK
    results: list[Cost | Row] = [*_costs(small, 0, traced=False), *_costs(10 * small, 0, traced=False)]
    beside = (_costs(small, foreign, traced=True) for foreign in (small, 10 * small))
    for who, few, many in zip(("take", "restore"), *beside, strict=True):
        for what, field, unit in (
            ("memory", "memory", "B"),
            ("bytes read", "transferred", "B"),
            ("requests", "requests", ""),
        ):
            name = f"a {who}'s {what}, with ten times the foreign chunks"
            results.append(growth(name, getattr(few, field), getattr(many, field), unit=unit, most=1.1))
    return results
