"""Restoring a tree's pages with page workers for its large streams.

A stream is a named part of a tree's data, such as one process's memory, and its sink is where it is restored
to. A page worker is a child process: one Python process can't use more than a few cores.

1. In the restore's phase PLAN, `start_workers` starts the workers, so that their imports are done in time.
2. In the phase PAGES, `restore_pages` sends each worker its task: a manifest of only its pages, their packs'
   index entries, the descriptors to write to, and the keys and credentials.
3. Meanwhile this process writes the small streams, which alone are prefetched.

A drill uses no workers.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from functools import partial

from cw_snapshot.coordinator.config.open_repository import repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.page_workers.process import (
    LEAST_SHARE,
    MOST_THREADS,
    PROCESS_BYTES,
    PageWorker,
    needs_worker,
)
from cw_snapshot.coordinator.dataplane.page_workers.restore_task import RestoreTask
from cw_snapshot.coordinator.dataplane.request_limits import request_limits
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.urls import backend_modules, open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoppedError
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.interfaces import PageSink
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.read.prefetch import Prefetcher
from cw_snapshot.storage.read.read_plan import page_runs
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.read.tree_parts import divide

Progress = Callable[[int, int], None]
_ZERO_PAGES = -1
_SMALL_STREAMS = 0
"""The numbers under which this process counts its own progress. The workers' tasks are numbered from 1."""


class ParallelRestore:
    """Writes a tree's pages: those of its large streams in worker processes, one for each, and meanwhile the
    others in this one. The workers divide the threads and the downloads.

    :param memory: the bytes that the workers may use together.
    :param open_caches: opens a worker's backend; None for the store of `settings`.
    """

    def __init__(
        self,
        repository: Repository,
        reader: TreeReader,
        ref: ManifestRef,
        settings: Settings,
        memory: int,
        open_caches: Callable[[], Backend] | None,
    ) -> None:
        self._memory = memory
        self._open_caches = open_caches
        self.source_bytes: Counter[str] = Counter()
        """The bytes that the workers have read from each kind of source, in a restore from the caches."""
        self._repository = repository
        self._reader = reader
        self._ref = ref
        self._settings = settings
        self._most_workers = min(settings.threads, settings.upload_limit, memory // LEAST_SHARE)
        self._done: dict[int, int] = {}
        """The bytes written so far, by the number of the part of the work."""
        self._lock = threading.Lock()
        self._waiting: list[PageWorker] = []

    def is_large(self, name: str) -> bool:
        """Return whether workers write this stream, so that it must not be prefetched."""
        return self._most_workers > 0 and needs_worker(self._bytes(name), self._settings)

    def start_workers(self, names: Iterable[str]) -> None:
        """Start the workers that :meth:`restore_pages` will need for these streams. The calling thread must
        live until then. If the restore ends earlier, call :meth:`close`.
        """
        large = list(filter(self.is_large, names))
        modules = (RestoreTask.__module__, *backend_modules(self._settings.repository))
        with suppress(OSError):  # a limit on tasks or memory: this process writes the missing workers' parts
            for _ in large[: self._most_workers]:
                self._waiting.append(PageWorker(", ".join(large), modules=modules))

    def close(self) -> None:
        """End the workers that have got no task."""
        while True:
            worker = self._next_worker()
            if worker is None:
                return
            worker.close()

    def _next_worker(self) -> PageWorker | None:
        with self._lock:
            return self._waiting.pop() if self._waiting else None

    def restore_pages(
        self, sinks: Mapping[str, PageSink], progress: Progress, prefetcher: Prefetcher | None
    ) -> None:
        """As `TreeReader.restore_pages`. No worker is left when this returns or raises.

        :raises PageWorkerDiedError: a worker has ended before its pages were written.
        """
        large = {name: sink for name, sink in sinks.items() if self.is_large(name)}
        small = {name: sink for name, sink in sinks.items() if name not in large}
        downloads = request_limits(self._settings)
        restore_small = partial(
            self._reader.restore_pages,
            small,
            threads=self._settings.threads,
            prefetcher=prefetcher,
            downloads=0 if large else downloads.most,
            first_downloads=0 if large else downloads.first,
            memory=self._memory,
        )
        if not large:
            restore_small(progress=progress)
            return
        monitor = PipelineMonitor()
        total = sum(map(self._bytes, sinks))

        def note_progress(number: int, done: int, _: int = 0) -> None:
            monitor.check()
            with self._lock:
                self._done[number] = done
                progress(sum(self._done.values()), total)

        def run_part(part: Callable[[], object]) -> None:
            part()

        # With few packs there are fewer tasks than workers. `close` ends those that are left over.
        with closing(self):
            tasks = self._tasks(large)
            work = [partial(restore_small, progress=partial(note_progress, _SMALL_STREAMS))]
            work += [
                partial(self._run, task, partial(note_progress, number), monitor)
                for number, task in enumerate(tasks, 1)
            ]
            with suppress(StoppedError):  # another thread has seen the first error before this one
                run_workers(monitor, work, lambda: run_part, name="cw-parts", threads=len(work))
        if monitor.failure is not None:
            raise monitor.failure

    def _bytes(self, name: str) -> int:
        return int(self._reader.streams[name].extents["pages"].sum()) * PAGE_SIZE

    def _tasks(self, large: Mapping[str, PageSink]) -> list[RestoreTask]:
        """Write the zero pages of the large streams, and return the tasks that write the rest."""
        destinations = {}
        self._done[_ZERO_PAGES] = 0
        for name, sink in large.items():
            data_runs, zero_runs = page_runs(self._reader.streams[name].extents)
            destinations[name] = sink.destinations(data_runs)
            if len(zero_runs):
                sink.zero(zero_runs)
                run_lengths = zero_runs[:, 1]
                self._done[_ZERO_PAGES] += int(run_lengths.sum())

        workers = min(len(large), self._most_workers)
        settings = self._settings
        threads = min(MOST_THREADS, settings.threads // workers)
        downloads = request_limits(settings, workers)
        open_worker_backend = self._open_caches or partial(
            open_backend, repository_url(settings), known_to_work=True
        )
        config = self._repository.config
        memory = self._memory // workers - PROCESS_BYTES
        return [
            RestoreTask(
                part,
                destinations,
                open_worker_backend,
                config,
                threads,
                downloads.most,
                memory,
                downloads.first,
            )
            for part in divide(self._reader, self._ref, list(large), workers)
        ]

    def _run(self, task: RestoreTask, note_progress: Callable[..., None], monitor: PipelineMonitor) -> None:
        """Run a task in a waiting worker, or in this process if there is none."""
        descriptors: set[int] = set()
        for destinations in task.destinations.values():
            descriptors.update(destination.fd for destination in destinations)
        worker = self._next_worker()
        if worker is None:
            task.write(self._repository, note_progress)
            return
        with worker:
            sources = worker.run(task, note_progress, monitor.check, descriptors)
        with self._lock:
            self.source_bytes.update(sources)
