"""A tree's writer that has page workers store its large streams.

A stream is a named part of a tree's data, such as one process's memory. A page worker is a child process that
stores one stream; `store_task.py` has its side, and its messages. `expect` chooses the streams for workers,
and `add_stream` runs a worker and answers it until it is done.

Before a worker stores a chunk, it claims it: it asks whether the chunk is new. This process answers from the
tree's `ChunkBroker`, so ranks and nodes deduplicate as if there were one process. It also writes the index
and the manifest, and uploads packs from the node's cache before any index that names them.

The takes of a machine divide one memory budget, so the base class keeps calling `resize` with this take's
part. Each process gets an equal `_share` of that, which a worker learns in the answer to its next report.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial, reduce

from cw_snapshot.coordinator.config.open_repository import repository_url
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.budgeted_writer import MemorySharingWriter
from cw_snapshot.coordinator.dataplane.cache.repeating_backend import RequestFailed, UploadRepeats
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.dataplane.page_workers.process import (
    LEAST_SHARE,
    MOST_THREADS,
    PROCESS_BYTES,
    PageWorker,
    needs_worker,
)
from cw_snapshot.coordinator.dataplane.page_workers.store_task import (
    AllRead,
    CacheFailed,
    ClaimsWanted,
    PackCached,
    RangeRead,
    StoreStatus,
    StoreTask,
    WorkerShare,
)
from cw_snapshot.coordinator.dataplane.request_limits import request_limits
from cw_snapshot.coordinator.host import thread_priority
from cw_snapshot.errors import InternalError
from cw_snapshot.snapshot.memory.page_file import PageFile
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.snapshot.memory.ranges import Ranges
from cw_snapshot.snapshot.memory.shadows.sources import FileBytes
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.interfaces import ChunkBroker, PageSource
from cw_snapshot.storage.pages import Run
from cw_snapshot.storage.write.stats import WriteStats
from cw_snapshot.storage.write.stream_writer import WriterSizes, large_pack_target

_MOST_THREADS_OF_A_SAVE = 16
"""The stopped job leaves all cores to the workers. Each holds its GIL for a twentieth of its CPU time."""


class ParallelWriter(MemorySharingWriter):
    """A `TreeWriter` that stores each large stream in a worker process. The workers and this process divide
    the memory evenly, and the workers divide the threads and the uploads. Where those don't suffice for all
    large streams, the rest wait for a worker to end.

    :param memory: bytes for the buffers of all processes, and for the workers themselves.
    :param most_memory: the most that `allow_more` may raise that to.
    :param repeats: decides whether a worker repeats a failed upload.
    """

    def __init__(
        self,
        repository: Repository,
        broker: ChunkBroker,
        settings: Settings,
        *,
        memory: int,
        most_memory: int = 0,
        progress: Callable[[WriteStats], None],
        restorable: bool = True,
        repeats: UploadRepeats | None = None,
    ) -> None:
        self.is_save = False
        """Whether the job leaves once it is stored. Workers that write to the cache then hurry."""
        self._repeats = repeats
        self._settings = settings
        self._report = progress
        self._claims = broker
        self._config = repository.config
        self._cache_backend = (
            repository.backend if isinstance(repository.backend, WriteBehindBackend) else None
        )
        self._usual_memory = memory
        self._limit = memory
        """The usual memory, plus what `allow_more` has added."""
        self._allowed = memory
        """What the last `resize` has granted to all processes together; at most `_limit`."""
        self._most_memory = max(memory, most_memory)
        # One share of the memory is for this process.
        self._most_workers = max(0, min(settings.threads, settings.upload_limit, memory // LEAST_SHARE - 1))
        self._worker_slots = threading.Semaphore(self._most_workers)
        self._large: set[str] = set()
        """The streams for workers that are not stored yet."""
        self._held: dict[str, int] = {}
        """The most bytes that each running worker can be using."""
        self._counts: dict[str, WriteStats] = {}
        """The statistics of each worker by its stream's name, and those of this process under ""."""
        self._shares_lock = threading.RLock()
        self._stats_lock = threading.Lock()
        uploads = request_limits(settings)
        super().__init__(
            repository,
            broker,
            threads=settings.threads,
            memory=self._most_memory,
            compression=settings.compression,
            progress=partial(self._count, ""),
            worker_init=thread_priority.yield_to_job,
            sizes=WriterSizes(uploaders=uploads.most, first_uploaders=uploads.first, backlog=memory),
            restorable=restorable,
        )
        self.resize(memory)

    @property
    def stats(self) -> WriteStats:
        return reduce(WriteStats.plus, list(self._counts.values()), WriteStats())

    @property
    def buffer_bytes(self) -> int:
        with self._shares_lock:
            return super().buffer_bytes + sum(self._held.values())

    def resize(self, memory: int) -> None:
        with self._shares_lock:
            self._allowed = min(memory, self._limit)
            super().resize(self._share)

    def allow_more(self, spare: int) -> None:
        """Let uploads in flight use `spare` bytes beyond `memory`, from the next `resize` on. A link that
        needs fewer uploads leaves them unused.
        """
        self._limit = min(self._usual_memory + spare, self._most_memory)

    def expect(self, streams: Iterable[tuple[str, PageSource]]) -> None:
        """Choose those of the named sources that go to workers. Call it before they are added, so that the
        first worker leaves the others their shares.
        """
        with self._shares_lock:
            for name, source in streams:
                worker_can_read = self._most_workers and isinstance(source, ProcessPages | FileBytes)
                if worker_can_read and needs_worker(
                    sum(nbytes for _, nbytes in source.runs()), self._settings
                ):
                    self._large.add(name)
            self.resize(self._allowed)

    def add_stream(
        self, name: str, source: PageSource, lane: str, size: int | None = None, *, begin: float = 0
    ) -> None:
        if name not in self._large:
            super().add_stream(name, source, lane, size, begin=begin)
            return
        assert isinstance(source, ProcessPages | FileBytes)
        with self._monitor.reporting(), self._worker_slots, ExitStack() as stack:
            self._monitor.check()
            stack.callback(self._release, name)
            pages = source.open_page_file()
            stack.callback(os.close, pages.fd)
            try:
                worker = stack.enter_context(PageWorker(name, [pages.fd]))
            except OSError:  # a limit on tasks or memory
                super().add_stream(name, source, lane, size, begin=begin)
                return

            # This process stores the pages that the worker can't read from its file.
            rest = Ranges.of(source.runs()) - Ranges.of(pages.ranges)
            super().add_stream(name, _SomePages(source, rest.runs()), lane, size)
            was_read = source.was_read if isinstance(source, ProcessPages) else None
            task = self._task(pages, begin, report_reads=was_read is not None)
            handle = partial(self._handle, name, source, was_read)
            stored, stats = worker.run(task, handle, self._monitor.check)
            self._count(name, stats)
            self.add_stored_stream(replace(stored, name=name, size=size))

    @property
    def _workers(self) -> int:
        return min(len(self._large), self._most_workers)

    @property
    def _share(self) -> int:
        """The bytes for each worker, and for this process."""
        return self._allowed // (self._workers + 1)

    def _task(self, pages: PageFile, begin: float, *, report_reads: bool) -> StoreTask:
        settings = self._settings
        workers = self._workers
        cache_backend = self._cache_backend
        uploads = request_limits(settings, workers)
        pack_target = WriterSizes.pack_target
        if self._config.large:
            stream_bytes = sum(nbytes for _, nbytes in pages.runs())
            pack_target = large_pack_target(stream_bytes, self._limit // (workers + 1), uploads.most)
        return StoreTask(
            pages,
            begin,
            report_reads,
            repository_url(settings),
            self._config,
            cache_backend.entry if cache_backend and not cache_backend.troubles else None,
            settings.compression,
            threads=min(
                _MOST_THREADS_OF_A_SAVE if self.is_save else MOST_THREADS, settings.threads // workers
            ),
            uploads=uploads.most,
            memory=self._limit,
            first_uploads=uploads.first,
            backlog=self._usual_memory // (workers + 1),
            pack_target=pack_target,
            folder=self.folder,
            may_repeat=self._repeats is not None,
            is_save=self.is_save,
        )

    def _handle(
        self, name: str, source: PageSource, was_read: Callable[[int, int], None] | None, message: object
    ) -> object:
        """Handle a message from the worker of the stream `name`. Return the answer, if it expects one."""
        match message:
            case ClaimsWanted(ids):
                return self._claims.claim(ids)
            case StoreStatus(stats, buffer_bytes):
                self._count(name, stats)
                with self._shares_lock:
                    memory = self._share - PROCESS_BYTES
                    # The worker may keep its present buffers until it has applied a smaller share.
                    self._held[name] = PROCESS_BYTES + max(memory, buffer_bytes)
                    return WorkerShare(memory, thread_priority.job_waits(), self._workers)
            case IndexedPack():
                self.add_stored_pack(message)
            case RangeRead(start, end) if was_read:
                was_read(start, end)
            case AllRead():
                source.finish()
            case PackCached(pack, digest, size) if self._cache_backend:
                self._cache_backend.upload_cached(pack, digest, size)
            case CacheFailed(why) if self._cache_backend:
                self._cache_backend.troubles.append(why)
            case RequestFailed() if self._repeats:
                return self._repeats.allows(message)
            case _:
                raise InternalError(what=f"a page worker sent {type(message).__name__}")
        return None

    def _count(self, name: str, stats: WriteStats) -> None:
        with self._stats_lock:
            self._counts[name] = stats
            self._report(self.stats)

    def _release(self, name: str) -> None:
        with self._shares_lock:
            self._large.remove(name)
            self._held.pop(name, None)
            self.resize(self._allowed)


@dataclass(frozen=True)
class _SomePages:
    """The pages that a worker can't read: those copied in the pause, or the padded last page of a file."""

    source: PageSource
    ranges: Sequence[Run]

    def runs(self) -> Sequence[Run]:
        return self.ranges

    def read_into(self, start: int, buffer: memoryview) -> None:
        self.source.read_into(start, buffer)

    def finish(self) -> None:
        """Do nothing: the source is finished when its worker has read the rest."""
