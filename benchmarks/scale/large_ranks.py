"""What a large rank costs the take's own process: the search for families, and serving its page worker."""

from __future__ import annotations

import mmap
import os
import signal
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

from benchmarks.report import Row
from benchmarks.scale.costs import Cost, growth, measured
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.page_workers.parallel_writer import ParallelWriter
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap
from cw_snapshot.snapshot.memory.families import candidate_runs, find_families, read_frames
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.write.broker import LocalBroker

_SEARCHES = 20


def measure(quick: bool) -> list[Cost | Row]:
    sizes = (16 << 20, 160 << 20) if quick else (96 << 20, 960 << 20)
    with _rank(sizes[0]) as small, _rank(sizes[1]) as large:  # both share as much with this process
        _search(small, sizes[0])  # warms up
        searches = list(map(_search, (small, large), sizes))
        stores = list(map(_store, (small, large), sizes))
    return [*searches, *stores, growth("search_for_families", *(s.cpu for s in searches), unit="s", most=1.1)]


@contextmanager
def _rank(size: int) -> Iterator[int]:
    """A stopped fork of this process, with a tensor of its own."""
    if not (pid := os.fork()):
        tensor = np.frombuffer(mmap.mmap(-1, size, mmap.MAP_PRIVATE), np.float32)
        np.random.default_rng().standard_normal(dtype=np.float32, out=tensor)
        os.kill(os.getpid(), signal.SIGSTOP)
        os._exit(0)
    try:
        os.waitpid(pid, os.WUNTRACED)
        yield pid
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


@contextmanager
def _pages(pid: int) -> Iterator[ProcessPages]:
    pages = ProcessPages(pid, [(m.start, m.end) for m in procfs.mappings(pid) if m.name in ("", "[heap]")])
    try:
        yield pages
    finally:
        pages.close()


def _search(rank: int, size: int) -> Cost:
    parents = {os.getpid(): 0, rank: os.getpid()}
    with ExitStack() as stack:
        runs = {pid: stack.enter_context(_pages(pid)).runs() for pid in parents}
        maps = {pid: stack.enter_context(Pagemap(pid)) for pid in parents}
        with measured("search for families", "GB", _SEARCHES * size / 1e9) as cost:
            for _ in range(_SEARCHES):
                frames = read_frames(candidate_runs(runs, parents), lambda pid, some: maps[pid].frames(some))
                assert find_families(frames, parents)
    return cost


def _store(rank: int, size: int) -> Cost:
    """The CPU time includes the worker's; the time under the GIL and the memory are the parent's."""
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="cw-bench-") as folder, _pages(rank) as pages:
        repository = Repository.init(open_backend(Path(folder)))
        settings, broker = (
            Settings(repository=folder, page_worker_size=1),
            LocalBroker(repository.load_index()),
        )
        with (
            measured("take through a page worker", "GB", size / 1e9) as cost,
            ParallelWriter(
                repository, broker, settings, memory=1 << 30, progress=lambda _: None, restorable=False
            ) as writer,
        ):
            writer.expect([("pages", pages)])
            writer.add_stream("pages", pages, "pages")
            writer.finish({})
    return cost
