"""A take's reads of the trash, and a prune, with ten times the nodes: in a large and an ordinary repository.

Each node is a group of its own, so in a large repository it has a folder of its own.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.report import Row, against
from benchmarks.scale.costs import Cost, growth, measured
from benchmarks.scale.locations import CountingBackend
from benchmarks.scale.maintenance import invent_tree
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from cw_snapshot.storage.maintenance.prune_options import GRACE
from cw_snapshot.storage.pages import Bytes
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of

SMALL_PACK_CHUNKS, LARGE_PACK_CHUNKS = 38, 304
"""The chunks of tensors in a pack of 32 MiB, and in one of 256 MiB."""
_NODES, _SNAPSHOTS, _PACKS, _ROUNDS = 2, 2, 200, 7
_MARKS_PER_PACK = 3
"""A node's marked packs, for each of its kept packs."""
_GOAL = 1.2
_JOB = "job"


class _TrashCountingBackend(CountingBackend):
    trash_bytes = 0

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        data = super().get_range(name, offset, length)
        with self._counting:
            self.trash_bytes += len(data) if name.startswith(layout.TRASH) else 0
        return data

    def list(self, prefix: str) -> Iterator[StoredObject]:
        before = self.transferred
        found = super().list(prefix)
        self.trash_bytes += self.transferred - before if prefix.startswith(layout.TRASH) else 0
        return found


@dataclass
class _Invented:
    """A repository with `_SNAPSHOTS` snapshots of some nodes, and with marks for each node."""

    backend: _TrashCountingBackend
    repository: Repository

    @classmethod
    def make(cls, folder: Path, nodes: int, packs: int, chunks: int, *, large: bool) -> _Invented:
        backend = _TrashCountingBackend(folder, create=True)
        repository = Repository.init(backend, large=large)
        histories = [TreeHistory(_JOB, tree) for tree in range(nodes)]
        for snapshot in range(_SNAPSHOTS):
            refs = [invent_tree(repository, packs, 1000 * snapshot + h.tree, chunks, h) for h in histories]
            trees = node_manifests([f"n{tree}" for tree in range(nodes)], refs, ())
            repository.commit(job=_JOB, incarnation=0, nodes=trees)
        rng = np.random.default_rng(0)
        count = _MARKS_PER_PACK * _SNAPSHOTS * packs
        marks = [history.folder + rng.bytes(31).hex() for history in histories for _ in range(count)]
        trash.mark_for_deletion(backend, repository.cipher, GRACE, marks, (), large=large)
        return cls(backend, repository)

    def trash_read_by_a_take(self) -> int:
        self.backend.trash_bytes = 0
        history = TreeHistory(_JOB, 0, tree_of(previous_commit(self.repository, _JOB), 0))
        KnownChunks(self.repository, history, LocalBroker(ChunkIndex(())))
        return self.backend.trash_bytes

    def prune_first_node(self) -> None:
        """Run the least prune that frees the first node's data."""
        folders = (TreeHistory(_JOB, 0).folder,) if self.repository.config.large else None
        if problems := prune(self.repository, PruneOptions(folders=folders)).problems:
            raise RuntimeError(problems)


def _cpu_seconds(work: Callable[[], None]) -> float:
    begun = time.process_time()
    work()
    return time.process_time() - begun


def _rows(root: Path, packs: int, *, large: bool) -> list[Row]:
    make = partial(_Invented.make, packs=packs, chunks=LARGE_PACK_CHUNKS, large=large)
    few, many = (make(root / f"{large}-{nodes}", nodes) for nodes in (_NODES, 10 * _NODES))
    kind, most = ("large", _GOAL) if large else ("ordinary", None)
    read = few.trash_read_by_a_take(), many.trash_read_by_a_take()
    rounds = [
        (_cpu_seconds(many.prune_first_node), _cpu_seconds(few.prune_first_node)) for _ in range(_ROUNDS)
    ]
    ours, at_a_tenth = zip(*rounds, strict=True)
    pruned = "one folder's prune" if large else "a prune"
    return [
        growth(f"{kind} repository, ten times the nodes: trash read by a take", *read, unit="B", most=most),
        against(
            f"{kind} repository, ten times the nodes: {pruned}",
            ours,
            at_a_tenth,
            unit="s",
            peer="at a tenth",
            most=most,
        ),
    ]


def _prune_cost(root: Path, packs: int, chunks: int) -> Cost:
    invented = _Invented.make(root / f"{packs}-of-{chunks}", 1, packs, chunks, large=True)
    with measured(f"prune, packs of {chunks} chunks", "pack", _SNAPSHOTS * packs) as cost:
        invented.prune_first_node()
    return cost


def measure(quick: bool) -> list[Cost | Row]:
    packs = _PACKS // 2 if quick else _PACKS
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        return [
            *_rows(root, packs, large=True),
            *_rows(root, packs, large=False),
            *(_prune_cost(root, 10 * packs, chunks) for chunks in (SMALL_PACK_CHUNKS, LARGE_PACK_CHUNKS)),
        ]
