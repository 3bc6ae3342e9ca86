"""Prune and verify, with ten times the trees in the repository."""

from __future__ import annotations

import tempfile
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.report import Row
from benchmarks.scale.costs import Cost, growth, measured
from benchmarks.scale.locations import BUFFERS, CHUNKS_PER_PACK, CountingBackend
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.chunk_ids import Ids
from cw_snapshot.storage.format.commit import SnapshotRef, node_manifests
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack
from cw_snapshot.storage.format.manifest import EXTENT, ManifestRef
from cw_snapshot.storage.format.packs import ENTRY, Frames, PackBuilder, pack_capacity
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.write.batches import StoredStream
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory
from cw_snapshot.storage.write.writer import TreeWriter

_TREES = 1
_LARGE_TREE = 320
"""The packs of a tree whose index object is too large to be merged or read with others, as those of real
nodes are.
"""


def _invent_pack(
    writer: TreeWriter, repository: Repository, chunks: int, rng: np.random.Generator
) -> IndexedPack:
    """Store a pack with a true footer, whose chunks have random ids and one byte each."""
    buffer = memoryview(bytearray(pack_capacity(chunks, 1, chunks)))
    builder = PackBuilder(buffer, repository.cipher.for_new_pack(), target=chunks, max_entries=chunks)
    entries = np.zeros(chunks, ENTRY)
    entries["id"] = np.frombuffer(rng.bytes(32 * chunks), "<u8").reshape(-1, 4)
    entries["stored"], entries["raw"], entries["codec"] = 1, PAGE_SIZE, 1
    builder.reserve(Frames(data=buffer, entries=memoryview(bytearray(entries.tobytes()))))
    digest, data = builder.finish(writer.folder)
    path = Path(repository.backend.location) / layout.pack_name(digest)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return IndexedPack(digest, len(data), builder.footer.entries, b"")


def invent_tree(
    repository: Repository,
    packs: int,
    seed: int,
    chunks: int = CHUNKS_PER_PACK,
    history: TreeHistory | None = None,
    of_peers: Ids | None = None,
) -> ManifestRef:
    """Store a tree of `packs` packs with `chunks` chunks each, in a repository that is a directory.

    :param of_peers: more chunks, which other trees have stored.
    """
    rng = np.random.default_rng(seed)
    broker: ChunkBroker = LocalBroker(ChunkIndex(()))
    if history:
        broker = KnownChunks(repository, history, broker)
    with TreeWriter(repository, broker, threads=1, memory=BUFFERS) as writer:
        made = [_invent_pack(writer, repository, chunks, rng) for _ in range(packs)]
        ids = np.concatenate([pack.entries["id"] for pack in made])
        ids = ids if of_peers is None else np.concatenate([ids, of_peers])
        extents = np.zeros(len(ids), EXTENT)
        extents["start"], extents["pages"] = PAGE_SIZE * np.arange(len(ids)), 1
        for pack in made:
            writer.add_stored_pack(pack)
        writer.add_stored_stream(StoredStream("memory", None, extents, ids))
        return writer.finish({})


def _works(repository: Repository, ref: SnapshotRef) -> dict[str, Callable[[], object]]:
    """Return what is measured. Reading chunks back is left out: that costs what a restore does."""

    def checked(problems: Callable[[], object]) -> None:
        if found := problems():
            raise RuntimeError(found)

    works: dict[str, Callable[[], object]] = {
        "prune": lambda: prune(repository, PruneOptions()).problems,
        "verify of a snapshot": lambda: verify_snapshot(repository, ref, threads=2, share=0).problems,
        "verify of the repository": lambda: verify_repository(repository, threads=2, share=0).problems,
    }
    return {name: partial(checked, work) for name, work in works.items()}


def _costs(trees: int, packs: int) -> dict[str, Cost]:
    """Measure a repository with one snapshot of `trees` trees, each of `packs` packs. Memory is counted by
    allocations, in a run of its own.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        backend = CountingBackend(folder)
        repository = Repository.init(backend)
        refs = [invent_tree(repository, packs, seed) for seed in range(trees)]
        nodes = node_manifests([f"n{tree}" for tree in range(trees)], refs, ())
        indexes = [ref.index for ref in refs if ref.index]
        commit = repository.commit(job="job", incarnation=0, nodes=nodes, indexes=indexes)
        costs = {}
        for work, run in _works(repository, commit.ref).items():
            backend.requests = backend.transferred = 0
            with measured(work, "pack", trees * packs) as cost:
                run()
            cost.requests, cost.transferred = backend.requests, backend.transferred
            tracemalloc.start()
            run()
            cost.memory = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
            costs[work] = cost
        return costs


def measure(quick: bool) -> list[Cost | Row]:
    packs = _LARGE_TREE // 8 if quick else _LARGE_TREE
    small, large = _costs(_TREES, packs), _costs(10 * _TREES, packs)
    notes = "too high: index objects this small are read together" if quick else ""
    results: list[Cost | Row] = []
    for work, few in small.items():
        many, more = large[work], large[work].count - few.count
        results += [
            few,
            many,
            growth(f"{work}: time for a tree, with ten times the trees", few.cpu, many.cpu / 10, unit="s"),
            Row(f"{work}: memory for each further pack", (many.memory - few.memory) / more, "B", notes=notes),
            Row(f"{work}: memory for each chunk of one tree", few.memory / packs / CHUNKS_PER_PACK, "B"),
        ]
    return results
