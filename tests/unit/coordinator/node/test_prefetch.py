"""A node fetches packs before a restore, within the job's memory, and the restore reads them there."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.node.prefetch import answers, fetcher
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.stream_writer import WriterSizes
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.engine import eventually

MIB = 1 << 20
CONTENT = os.urandom(8 * MIB)
NOWHERE = CacheLocations("train", peers={}, objects={})


@dataclass
class Node:
    settings: Settings
    url: str
    ref: ManifestRef

    @property
    def cache(self) -> NodeCache:
        return NodeCache.of("n1", self.settings)

    def question(self, memory_bytes):
        tree = {"manifest": self.ref.digest, "size": self.ref.size, "peers": [], "caches": NOWHERE.to_json()}
        named = {"job": "train", "token": "1", "url": self.url, "key": ""}
        return {**named, "trees": [tree], "memory_bytes": memory_bytes}

    def fetch(self, memory_bytes=1 << 30) -> None:
        with self.cache.entry("train", "prefetch-1").in_use():
            fetcher.fetch("n1", "prefetch-1", self.question(memory_bytes))

    def packs(self) -> list[Path]:
        return list(self.cache.folder.glob("train/*/packs_*"))

    def restore(self) -> dict[str, int]:
        """Return the bytes by their source."""
        self.cache.end_prefetches("train")
        backend = NearestFirstBackend(self.url, NOWHERE, "n1", self.cache)
        assert TreeReader(Repository.open(backend), self.ref).read_file("state") == CONTENT
        return backend.source_bytes


@pytest.fixture
def node(tmp_path, monkeypatch) -> Node:
    """It has no cache of its own, as by default."""
    monkeypatch.setenv("CW_SNAPSHOT_STATE_DIR", str(tmp_path / "state"))
    (tmp_path / "repository").mkdir()
    url = str(tmp_path / "repository")
    sizes = WriterSizes(pack_target=MIB)
    with TreeWriter(
        Repository.init(open_backend(url)),
        LocalBroker(ChunkIndex(())),
        threads=1,
        memory=256 * MIB,
        sizes=sizes,
    ) as writer:
        writer.add_stream("state", BytesSource(CONTENT), "file", len(CONTENT))
        ref = writer.finish({})
    return Node(Settings(state_dir=tmp_path / "state"), url, ref)


def test_the_restore_reads_no_prefetched_pack_from_the_store(node):
    node.fetch()
    sources = node.restore()
    assert sources["cache"] >= len(CONTENT)
    assert sources["store"] < MIB / 4


@pytest.mark.parametrize("spare", [-MIB, 0, 4 * MIB])
def test_the_packs_and_the_tree_fit_into_the_jobs_memory(node, spare):
    node.fetch(len(CONTENT) + spare)
    fetched = sum(pack.stat().st_size for pack in node.packs())
    assert spare / 4 <= fetched <= max(spare, 0)
    node.restore()


def test_a_damaged_or_cut_pack_is_read_from_the_store(node):
    node.fetch()
    damaged, cut, *_ = sorted(node.packs(), key=lambda pack: -pack.stat().st_size)
    damaged.write_bytes(bytes(damaged.stat().st_size))
    os.truncate(cut, 100)
    assert node.restore()["store"] >= MIB


def test_a_restore_waits_for_the_packs_under_way_and_fetches_the_others_itself(node, monkeypatch):
    monkeypatch.setattr(fetcher, "_MOST_THREADS", 2)
    under_way, answered = [], threading.Event()
    get_range = DirectoryBackend.get_range

    def held(backend, name, *arguments):
        if name.startswith("packs/") and threading.current_thread().name.startswith("prefetch"):
            under_way.append(name)
            answered.wait(30)
        return get_range(backend, name, *arguments)

    monkeypatch.setattr(DirectoryBackend, "get_range", held)
    with ThreadPoolExecutor() as pool:
        fetching = pool.submit(node.fetch)
        eventually("two requests wait", lambda: len(under_way) == 2)
        restoring = pool.submit(node.restore)
        eventually("the restore has begun", lambda: list(node.cache.folder.glob("*/*/restoring")))
        answered.set()
        fetching.result()
        sources = restoring.result()
    assert len(node.packs()) == 2
    assert sources["cache"] > MIB
    assert sources["store"] < len(CONTENT) - MIB


def test_the_agent_removes_the_packs_when_told_and_those_of_its_predecessor(node, monkeypatch):
    monkeypatch.setattr(answers, "run_program", lambda *_: node.fetch())
    answers.start("n1", node.settings, node.question(1 << 30))
    eventually("it has fetched", node.packs)
    answers.remove_leftovers("n1", node.settings)
    assert node.packs()
    answers.drop("n1", node.settings, {"job": "train", "token": "1"})
    eventually("they are gone", lambda: not node.cache.entries())

    node.fetch()
    answers.remove_leftovers("n1", node.settings)
    assert not node.cache.entries()


def test_the_packs_go_although_their_flag_is_removed_at_the_same_time(node, monkeypatch):
    monkeypatch.setattr(answers, "run_program", lambda *_: node.fetch())
    answers.start("n1", node.settings, node.question(1 << 30))
    eventually("it has fetched", node.packs)
    has_listed = threading.Event()
    is_unlinked = threading.Event()
    unlink = os.unlink

    def racing_unlink(path, *, dir_fd=None):
        if dir_fd is not None:  # by rmtree
            has_listed.set()
            is_unlinked.wait(5)
        elif str(path).endswith("/wanted"):
            has_listed.wait(0.3)
            try:
                return unlink(path)
            finally:
                is_unlinked.set()
        return unlink(path, dir_fd=dir_fd)

    monkeypatch.setattr(os, "unlink", racing_unlink)
    answers.drop("n1", node.settings, {"job": "train", "token": "1"})
    eventually("they are gone", lambda: not node.cache.entries(), 10)
