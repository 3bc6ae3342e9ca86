"""Takes of whole jobs as the product does them: each tree deduplicates against its own earlier takes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.maintenance.large.upgrade import upgrade
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of
from cw_snapshot.storage.write.safe_commit import NodeChecks, commit_safely
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.storage.doubles import (
    FaultyBackend,
    Pieces,
    PieceSource,
    over,
    pages_of,
    pour,
    run_prune,
    writer,
)


@dataclass
class StoredJob:
    """A take of some trees that only lacks its commit."""

    repository: Repository
    job: str
    checks: NodeChecks
    writers: list[TreeWriter]
    refs: list[ManifestRef]
    groups: Sequence[Sequence[int]]

    @property
    def new_bytes(self) -> int:
        return sum(one.stats.new_bytes for one in self.writers)

    def check_packs(self) -> None:
        self.checks.note_unmarked(one.unmarked_after() for one in self.writers)
        self.checks.packs_exist = all(one.packs_exist() for one in self.writers)

    def commit(self, **fields: Any) -> Commit:
        trees = range(len(self.refs))
        nodes = node_manifests([f"node-{tree}" for tree in trees], self.refs, self.groups)
        indexes = [ref.index for ref in self.refs if ref.index]
        fields = {"job": self.job, "incarnation": 0, "indexes": indexes, **fields}
        return commit_safely(self.repository, relied_on=self.checks, nodes=nodes, **fields)


def store_job(
    repository: Repository,
    *trees: bytes | Mapping[str, Pieces],
    job: str = "job",
    groups: Sequence[Sequence[int]] = (),
    **options: Any,
) -> StoredJob:
    """Store these trees, of which each is its streams, or the pages of its one stream `mem`. By default they
    are one group.
    """
    stored = StoredJob(repository, job, NodeChecks(), [], [], groups or [range(len(trees))])
    before, known = previous_commit(repository, job), {}
    for group in stored.groups:
        claimed = LocalBroker(ChunkIndex(()))
        for n in group:
            known[n] = KnownChunks(repository, TreeHistory(job, n, tree_of(before, n), group), claimed)
    brokers = [known[n] for n in range(len(trees))]
    for tree, broker in zip(trees, brokers, strict=True):
        with writer(repository, broker=broker, **options) as one:
            for name, pieces in ({"mem": [(0, tree)]} if isinstance(tree, bytes) else tree).items():
                one.add_stream(name, PieceSource(pieces), lane=name)
            stored.refs.append(one.finish({"tree": len(stored.refs)}))
        stored.writers.append(one)
    stored.check_packs()
    return stored


def as_older_release(repository: Repository) -> Repository:
    """The same repository for a writer that does not know that it is large."""
    return Repository(repository.backend, replace(repository.config, large=False))


def upgraded_and_pruned(repository: Repository, keys: Sequence[Any] = ()) -> Repository:
    upgrade(repository)
    large = Repository.open(repository.backend, keys)
    assert not run_prune(large, alone=True, grace=timedelta()).problems
    return large


def holds(repository: Repository, commit: Commit, *trees: bytes) -> bool:
    """Whether the stream `mem` of each of the snapshot's trees has these pages."""
    found = [pour(repository, node.ref)["mem"].pages for node in commit.nodes]
    return found == [pages_of([(0, tree)]) for tree in trees]


def watched(repository: Repository) -> tuple[Repository, list[tuple[str, str]]]:
    """The same repository, and the list to which each of its requests is added, as verb and name."""
    requests: list[tuple[str, str]] = []
    backend = FaultyBackend(repository.backend, before=lambda verb, name: requests.append((verb, name)))
    return over(repository, backend), requests


def reads_index(requests: Sequence[tuple[str, str]]) -> bool:
    """Whether a request lists all packs, or lists or reads index objects."""
    return any(
        name == "packs/" or (name.startswith("index/") and verb not in ("put", "delete"))
        for verb, name in requests
    )
