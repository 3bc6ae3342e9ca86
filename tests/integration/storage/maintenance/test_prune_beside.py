"""Prunes beside takes, in every order and at the same time: what has a commit is whole."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import PrunedMeanwhileError
from cw_snapshot.storage.format.commit import Commit, NodeManifest, SnapshotRef
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of
from cw_snapshot.storage.write.safe_commit import NodeChecks, commit_safely
from tests.support.storage.doubles import (
    DAY,
    SMALL_CHUNKS,
    SMALL_SIZES,
    Clock,
    FaultyBackend,
    MemoryBackend,
    interrupted_take,
    manifest_of,
    over,
    pages_of,
    pour,
    random_pages,
    store,
)

GRACE = timedelta(seconds=2)
TRUSTED_SECONDS = 0.3
"""The rest of the grace is for threads that stand still on a busy machine."""
BLOCKS = [random_pages(24, seed) for seed in range(8)]
"""What snapshots are made of, so that they have much in common."""


def content(numbers: list[int]) -> bytes:
    return b"".join(BLOCKS[number] for number in numbers)


def take_by(repository: Repository, index: ChunkIndex, data: bytes) -> ManifestRef:
    return store(repository, {"mem": [(0, data)]}, broker=LocalBroker(index))


def commit(repository: Repository, checks: NodeChecks, ref: ManifestRef) -> Commit:
    nodes = [NodeManifest("node", ref.digest, ref.size)]
    return commit_safely(repository, relied_on=checks, nodes=nodes, job="job", incarnation=0)


@pytest.mark.slow
def test_takes_deletions_and_two_prunes_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each writer knows a moment ago's index, while packs are marked, copied and deleted all the time."""
    monkeypatch.setattr(trash, "SHORTEST_GRACE", GRACE)
    monkeypatch.setattr(trash, "trusted_seconds", lambda: TRUSTED_SECONDS)
    Repository.init(open_backend(tmp_path / "repository", create=True), chunker=SMALL_CHUNKS)
    stop, lock = threading.Event(), threading.Lock()
    alive: dict[SnapshotRef, tuple[Commit, bytes]] = {}
    counts = {"committed": 0, "late": 0, "deleted": 0, "copied": 0}
    errors: list[BaseException] = []

    def write(seed: int) -> None:
        repository = Repository.open(tmp_path / "repository")
        rng = np.random.default_rng(seed)
        while not stop.is_set():
            checks = NodeChecks(packs_exist=True)
            index = repository.load_index()
            data = content(rng.integers(0, len(BLOCKS), 3).tolist())
            ref = take_by(repository, index, data)
            time.sleep(float(rng.uniform(0, 0.3)))
            try:
                made = commit(repository, checks, ref)
            except PrunedMeanwhileError:
                counts["late"] += 1
                continue
            with lock:
                counts["committed"] += 1
                alive[made.ref] = made, data
                victim = next(iter(alive)) if len(alive) > 4 else None
                if victim:
                    del alive[victim]
            if victim:
                repository.delete_snapshot(victim)

    def free() -> None:
        repository = Repository.open(tmp_path / "repository")
        while not stop.is_set():
            options = PruneOptions(grace=GRACE, most_unused=0.3, repack_located=True)
            done = prune(repository, options, sizes=SMALL_SIZES)
            assert not done.problems
            with lock:
                counts["deleted"] += done.deleted
                counts["copied"] += done.copied_bytes

    def guarded(work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:
            errors.append(error)
            stop.set()

    jobs = [lambda: write(1), lambda: write(2), free, free]
    threads = [threading.Thread(target=guarded, args=(job,)) for job in jobs]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + 120
    while not stop.is_set() and time.monotonic() < deadline:
        if counts["committed"] >= 12 and counts["deleted"] >= 10 and counts["copied"]:
            break
        stop.wait(0.05)
    stop.set()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    assert counts["committed"] >= 12
    assert counts["deleted"] >= 10, counts
    repository = Repository.open(tmp_path / "repository")
    assert set(alive) == set(repository.list_snapshots())
    for made, data in alive.values():
        assert pour(repository, manifest_of(made))["mem"].pages == pages_of([(0, data)])


TINY = {"a": random_pages(6, 1), "ab": random_pages(6, 1) + random_pages(9, 2)}
STEPS = ["snapshot a", "snapshot ab", "take a", "commit", "rm", "day", "prune", "prune, and meanwhile"]
STEPS += ["interrupted ab", "node a", "node ab", "prune everything"]


class World:
    """A repository at whose clock hours pass between the steps of takes, deletions and prunes."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.backend = MemoryBackend(clock)
        self.repository = Repository.init(self.backend, chunker=SMALL_CHUNKS)
        self.written: list[tuple[NodeChecks, ManifestRef, bytes]] = []
        self.alive: dict[SnapshotRef, tuple[Commit, bytes]] = {}

    def run(self, steps: list[str]) -> None:
        steps = steps[::-1]
        while steps:
            step = steps.pop()
            if step == "prune, and meanwhile":
                at, inner = len(steps) * 7 % 50, [steps.pop() for _ in range(min(4, len(steps)))]
                self.prune(at, inner)
            else:
                self.act(step)
            self.check()

    def act(self, step: str) -> None:
        what, _, which = step.partition(" ")
        if what == "interrupted":
            interrupted_take(self.repository, TINY[which], pack_target=4096)
        if what in ("take", "snapshot"):
            checks = NodeChecks(packs_exist=True)
            index = self.repository.load_index()
            ref = store(self.repository, {"mem": [(0, TINY[which])]}, broker=LocalBroker(index), threads=1)
            self.written.append((checks, ref, TINY[which]))
        if what == "node":  # a take that knows only the previous snapshot
            checks = NodeChecks(packs_exist=True)
            history = TreeHistory("job", 0, tree_of(previous_commit(self.repository, "job"), 0))
            known = KnownChunks(self.repository, history, LocalBroker(ChunkIndex(())))
            ref = store(self.repository, {"mem": [(0, TINY[which])]}, broker=known, threads=1)
            self.written.append((checks, ref, TINY[which]))
        if what in ("commit", "snapshot") and self.written:
            checks, ref, data = self.written.pop(0)
            with suppress(PrunedMeanwhileError):
                made = commit(self.repository, checks, ref)
                self.alive[made.ref] = made, data
        if what == "rm" and self.alive:
            ref_of_oldest = next(iter(self.alive))
            del self.alive[ref_of_oldest]
            self.repository.delete_snapshot(ref_of_oldest)
        elif what == "day":
            self.clock.sleep(DAY)
        elif what.startswith("prune"):
            self.prune(0, [], located=which == "everything")

    def prune(self, at: int, meanwhile: list[str], *, located: bool = False) -> None:
        """A prune before whose call number `at` to the store others do these steps."""
        calls = itertools.count()

        def interrupt(verb: str, name: str) -> None:
            if next(calls) == at:
                for step in meanwhile:
                    self.act(step)

        store = FaultyBackend(self.backend, before=interrupt)
        options = PruneOptions(threads=1, most_unused=0.3, repack_located=located)
        prune(over(self.repository, store), options, sizes=SMALL_SIZES)

    def check(self) -> None:
        assert set(self.repository.list_snapshots()) == set(self.alive)
        for made, data in self.alive.values():
            assert pour(self.repository, manifest_of(made), threads=1)["mem"].pages == pages_of([(0, data)])


# A take that begins when what it needs is marked; one that began before, and ends too late.
@pytest.mark.slow
@example(["snapshot a", "rm", "day", "prune", "day", "take a", "prune", "commit"])
@example(["snapshot a", "day", "take a", "rm", "prune", "day", "prune", "commit"])
@example(["interrupted ab", "day", "take a", "prune", "commit", "day", "prune", "day", "prune"])
@example(["interrupted ab", "day", "take a", "prune", "day", "prune", "commit"])
@settings(max_examples=60)
@given(st.lists(st.sampled_from(STEPS), min_size=20, max_size=40))
def test_any_order(steps: list[str]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        clock = Clock()
        clock.rule(patch)
        World(clock).run(steps)
