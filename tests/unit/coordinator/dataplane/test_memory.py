"""All takes of a machine share one budget for their buffers."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane import budgeted_writer as sharing
from cw_snapshot.coordinator.dataplane.memory_budget import MemoryClaim, MemoryShare, allowance
from cw_snapshot.coordinator.node.phases.upload import tree_writer
from cw_snapshot.snapshot.kernel import work_folder
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.stream_writer import WriterSizes
from tests.support.engine import eventually

MACHINE, MIB = {"machine": 1200}, 1 << 20


def test_owners_share_evenly_however_many_takes_they_have() -> None:
    bobs = [MemoryClaim("bob", MACHINE, 0)] * 15
    assert allowance("alice", MACHINE, []) == 1200
    assert (allowance("alice", MACHINE, bobs), allowance("bob", MACHINE, bobs[1:])) == (600, 80)
    assert allowance("alice", MACHINE, [MemoryClaim("bob", MACHINE, 1000)]) == 200, "until he has freed it"
    assert allowance("alice", MACHINE, [MemoryClaim("bob", {"machine": 800}, 0)]) == 400
    assert allowance("alice", MACHINE | {"pod": 100}, [MemoryClaim("bob", MACHINE, 600)]) == 100


def test_a_killed_take_gives_its_share_back(tmp_path: Path) -> None:
    code = (
        "import pathlib, sys; from cw_snapshot.coordinator.dataplane.memory_budget import MemoryShare\n"
        f"print(MemoryShare(pathlib.Path(sys.argv[1]), 'bob', {MACHINE}).renew(0), flush=True); input()"
    )
    words = [sys.executable, "-c", code, str(tmp_path)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout and other.stdout.readline() == b"1200\n"
        ours = MemoryShare(tmp_path, "alice", MACHINE)
        assert ours.renew(0) == 0
        other.kill()
    assert ours.renew(0) == 1200
    ours.close()
    assert not list(tmp_path.iterdir())


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Repository:
    monkeypatch.setattr(work_folder, "private_base_folder", lambda: tmp_path)
    monkeypatch.setattr(sharing, "RENEW_SECONDS", 0.01)
    return Repository.init(open_backend(tmp_path / "repository", create=True))


def test_writers_make_room_for_each_other(repository: Repository) -> None:
    budget, broker = 1 << 40, LocalBroker(repository.load_index())
    settings = Settings(limit_memory=budget, threads=1)

    def has(writer: Any, part: float) -> None:
        eventually("it has its share", lambda: 0 <= budget * part - writer.buffer_bytes < 64 * MIB)

    with tree_writer(repository, broker, settings, lambda _: None, "bob") as first:
        assert budget - first.buffer_bytes < 64 * MIB, "alone, it has all of it at once"
        with (
            tree_writer(repository, broker, settings, lambda _: None, "bob") as second,
            tree_writer(repository, broker, settings, lambda _: None, "alice") as third,
        ):
            for writer, part in ((first, 1 / 4), (second, 1 / 4), (third, 1 / 2)):
                has(writer, part)
        has(first, 1)


def test_a_writer_whose_store_hangs_holds_up_no_other(
    repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    budget, goes_on, full = 24 * MIB, threading.Event(), threading.Event()
    sizes = WriterSizes(read_unit=MIB // 4, pack_target=MIB // 4)
    slow = Repository.open(repository.backend.location)
    put = slow.backend.put
    monkeypatch.setattr(slow.backend, "put", lambda *what: (full.set(), goes_on.wait(), put(*what)))

    def store(into: Repository, owner: str, size: int) -> int:
        broker = LocalBroker(into.load_index())
        with sharing.MemorySharingWriter(into, broker, threads=1, memory=budget, sizes=sizes) as writer:
            writer.share(owner, {"machine": budget})
            writer.add_stream("file", BytesSource(os.urandom(size)), "lane", size)
            writer.finish({})
            return writer.stats.new_bytes

    with ThreadPoolExecutor(1) as aside:
        bobs = aside.submit(store, slow, "bob", 2 * budget)
        try:
            assert full.wait(60)
            assert store(repository, "alice", budget) == budget
        finally:
            goes_on.set()
        assert bobs.result() == 2 * budget
