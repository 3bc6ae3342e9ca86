"""Large streams are stored by real worker processes, and come back as they were."""

from __future__ import annotations

import ctypes
import mmap
import os
import signal
import subprocess
import threading
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import numpy as np
import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.dataplane.page_workers.parallel_writer import ParallelWriter
from cw_snapshot.coordinator.dataplane.page_workers.process import (
    PROCESS_BYTES,
    PageWorker,
    PageWorkerDiedError,
    needs_worker,
)
from cw_snapshot.coordinator.dataplane.page_workers.store_task import StoreStatus, StoreTask
from cw_snapshot.coordinator.node.phases import upload
from cw_snapshot.snapshot.memory.shadows.shadow_pages import TakeStream
from cw_snapshot.snapshot.memory.shadows.sources import FileBytes
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoreError
from cw_snapshot.storage.pages import page_buffer
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.stats import WriteStats
from tests.support.coordinator.parallel_writer import GIB, MIB, store_files


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return Repository.init(open_backend(tmp_path / "repository", create=True))


@pytest.fixture
def tasks(monkeypatch: pytest.MonkeyPatch) -> list[StoreTask]:
    """Gets the task of each worker."""
    seen, run = [], PageWorker.run
    monkeypatch.setattr(
        PageWorker, "run", lambda self, task, *rest: seen.append(task) or run(self, task, *rest)
    )
    return seen


def writer_for(
    repository: Repository, memory: int = GIB, progress=lambda _: None, **changes
) -> ParallelWriter:
    usual = {"repository": repository.backend.location, "threads": 4, "page_worker_size": MIB}
    broker = LocalBroker(repository.load_index())
    return ParallelWriter(repository, broker, Settings(**usual | changes), memory=memory, progress=progress)


def test_workers_store_large_streams_and_common_chunks_once(repository, tmp_path, tasks) -> None:
    common, counts = os.urandom(12 * MIB), []
    files = {
        "first": common + bytes(MIB) + os.urandom(MIB + 5),
        "second": common + os.urandom(MIB),
        "small": b"stays here",
    }
    writer = writer_for(repository, progress=counts.append)
    ref = store_files(writer, tmp_path, files)
    assert TreeReader(repository, ref).read_files(list(files)) == files
    assert len(tasks) == 2 and (tasks[0].threads, tasks[0].first_uploads) == (2, 32)
    stats = writer.stats
    assert (stats.seen_bytes, stats.zero_bytes) == (27 * MIB + 8192, MIB) and stats.peer_bytes > 9 * MIB
    assert counts[-1] == stats and counts == sorted(counts, key=lambda one: one.seen_bytes)
    assert {pack.digest for pack in repository.read_index(ref.index)} == set(repository.list_packs())


@pytest.mark.parametrize(("memory", "workers"), [(600 * MIB, 1), (8 * GIB, 8), (GIB, 3)])
def test_all_processes_together_stay_within_the_memory(repository, tmp_path, memory, workers) -> None:
    (tmp_path / "large").write_bytes(bytes(MIB))
    source = FileBytes(tmp_path / "large")
    with writer_for(repository, memory, threads=128) as writer:
        writer.expect((str(rank), source) for rank in range(8))
        for allowed in (memory, memory - 100 * MIB):
            writer.resize(allowed)
            for rank in range(workers):
                share = writer._handle(str(rank), source, None, StoreStatus(WriteStats(), 0))
                assert (share.memory + PROCESS_BYTES, share.workers) == (allowed // (workers + 1), workers)
            assert writer.buffer_bytes <= allowed


def test_a_workers_error_is_the_writers(repository, tmp_path) -> None:
    writer = writer_for(repository)
    writer._settings = Settings(repository=str(tmp_path / "unmounted"), threads=4, page_worker_size=MIB)
    with pytest.raises(StoreError, match="unmounted"):
        store_files(writer, tmp_path, {"large": os.urandom(2 * MIB)})


def test_without_a_process_or_memory_for_it_the_stream_stays_here(
    repository, tmp_path, tasks, monkeypatch
) -> None:
    def refuse(*_, **__):
        raise BlockingIOError

    files = {"large": os.urandom(2 * MIB)}
    refs = [store_files(writer_for(repository, 400 * MIB), tmp_path, files)]
    monkeypatch.setattr(subprocess.Popen, "__init__", refuse)
    refs.append(store_files(writer_for(repository), tmp_path, files))
    assert [TreeReader(repository, ref).read_files(["large"]) for ref in refs] == [files, files]
    assert not tasks


def test_small_jobs_and_small_machines_get_no_worker() -> None:
    assert needs_worker(2 * GIB, Settings(threads=9))
    assert not needs_worker(GIB, Settings(threads=128))
    assert not needs_worker(80 * GIB, Settings(threads=8))
    assert not needs_worker(80 * GIB, Settings(threads=128, page_worker_size=0))


def test_a_large_machine_lends_a_take_only_what_it_can_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload, "default_memory", lambda: 500 * GIB)
    assert upload.writer_memory(Settings()) == 8 * GIB
    assert upload.writer_memory(Settings(uploads=512)) == 64 * GIB
    assert upload.writer_memory(Settings(limit_memory=100 * GIB)) == 100 * GIB


def test_a_fast_link_gets_the_spare_memory_up_to_the_takes_share(repository) -> None:
    broker, settings = LocalBroker(repository.load_index()), Settings(threads=2)
    with ParallelWriter(repository, broker, settings, memory=GIB, most_memory=4 * GIB, progress=id) as writer:
        for spare, allowed in (0, GIB), (GIB, 2 * GIB), (100 * GIB, 4 * GIB):
            writer.allow_more(spare)
            writer.resize(1000 * GIB)
            assert allowed - 64 * MIB < writer.buffer_bytes <= allowed


def test_a_take_reports_the_worker_that_died_and_not_one_that_was_stopped(
    repository, tmp_path, monkeypatch
) -> None:
    run, first_runs = PageWorker.run, threading.Event()

    def die_or_wait(worker: PageWorker, task, handle, check):
        if worker._stream == "second":
            assert first_runs.wait(60)
            worker._process.kill()
        else:
            worker._process.send_signal(signal.SIGSTOP)
            first_runs.set()
        return run(worker, task, handle, check)

    monkeypatch.setattr(PageWorker, "run", die_or_wait)
    (tmp_path / "large").write_bytes(bytes(MIB))
    streams = [TakeStream(name, FileBytes(tmp_path / "large"), name) for name in ("first", "second")]
    node = SimpleNamespace(stopped=True, streams=lambda: streams, shadow_loss_cause=lambda _: None)
    with pytest.raises(PageWorkerDiedError, match="second"):
        upload.TreeUpload(node, writer_for(repository), threads=2, tree=0).finish()


def pages_in_page_cache(path: Path) -> int:
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        flags = ctypes.create_string_buffer(-(-len(mapped) // mmap.PAGESIZE))
        start = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        assert not ctypes.CDLL(None).mincore(start, ctypes.c_size_t(len(mapped)), flags)
    return sum(flag & 1 for flag in flags.raw)


@pytest.mark.parametrize("is_save", [True, False])
def test_a_save_to_the_cache_spends_no_time_on_tensors_or_the_page_cache(
    repository, tmp_path, is_save
) -> None:
    files = {
        "weights": np.random.default_rng(0).standard_normal(MIB, np.float32).tobytes(),
        "text": b"a b" * MIB,
    }
    with TemporaryDirectory(dir="/var/tmp") as folder:  # on a disk
        entry = NodeCache(Path(folder), GIB).entry("job", "take")
        with closing(WriteBehindBackend(repository.backend.location, entry, 2)) as behind:
            cached_pages = {}
            upload = behind.upload_cached

            def note_and_upload(name: str, digest: str, size: int) -> None:
                cached_pages[size] = pages_in_page_cache(entry.path(name))
                upload(name, digest, size)

            behind.upload_cached = note_and_upload
            writer = writer_for(Repository(behind, repository.config))
            writer.is_save = is_save
            ref = store_files(writer, tmp_path, files)
            behind.drain(lambda *_: None)
        is_on_tmpfs = subprocess.check_output(["stat", "-fc%T", folder]) == b"tmpfs\n"
    assert TreeReader(repository, ref).read_files(list(files)) == files
    largest = max(cached_pages)
    assert (largest > 4 * MIB) == is_save and writer.stats.stored_bytes < 5 * MIB
    assert (cached_pages[largest] < 100) == (is_save and not is_on_tmpfs)


def test_what_cannot_be_written_directly_is_written_all_the_same(tmp_path: Path) -> None:
    entry = NodeCache(tmp_path, GIB).entry("job", "take")
    name = layout.pack_name("a" * 64)
    memory = page_buffer(MIB)
    memory[:] = np.frombuffer(os.urandom(MIB), np.uint8)
    with entry.in_use():
        for part in (memory, memory[:-1], memory[1:], memory[:5]):
            entry.put(name, part.data, directly=True)
            assert entry.path(name).read_bytes() == part.tobytes()
