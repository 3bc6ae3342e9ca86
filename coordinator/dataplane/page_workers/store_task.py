"""What a page worker does in a take: it stores one stream, with a store client of its own.

A page worker is a child process of a tree's writer, its parent (`parallel_writer.py`). A stream is a named
part of the tree's data, such as one process's memory. The named tuples here are the messages between the two.

The worker "claims" each chunk, and the parent answers whether to store it. The parent gets the index entries
of each pack, and in the end how the stream was cut into chunks.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from cw_snapshot.coordinator.dataplane.cache.forwarding_backend import ForwardingBackend
from cw_snapshot.coordinator.dataplane.cache.node_cache import CacheEntry
from cw_snapshot.coordinator.dataplane.cache.repeating_backend import RepeatingBackend
from cw_snapshot.coordinator.dataplane.page_workers.messages import ParentLink
from cw_snapshot.coordinator.dataplane.page_workers.process import STATUS_SECONDS
from cw_snapshot.coordinator.host import thread_priority
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.memory.page_file import PageFile
from cw_snapshot.snapshot.process.attributes import numa_nodes
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.format.config import RepositoryConfig
from cw_snapshot.storage.interfaces import Claim
from cw_snapshot.storage.pages import Bytes
from cw_snapshot.storage.pipeline import PipelineMonitor
from cw_snapshot.storage.write.batches import StoredStream
from cw_snapshot.storage.write.stats import WriteStats
from cw_snapshot.storage.write.stream_writer import StreamWriter, WriterSizes

_MOST_DIRECT_WRITES = 4
"""How many packs of a save one worker writes past the page cache at once. That keeps a disk busy. If more are
ready, the disk is slower than the processors, and the page cache takes them for as long as it has room.
"""


class StoreStatus(NamedTuple):
    """A worker's regular report. The answer is a `WorkerShare`."""

    stats: WriteStats
    buffer_bytes: int


class WorkerShare(NamedTuple):
    """What a worker may use from now on."""

    memory: int
    """Bytes for buffers."""
    job_waits: bool
    """The job is stopped, so the worker runs at normal priority."""
    workers: int
    """How many workers share the CPU time that a take gets beside a busy job."""


class ClaimsWanted(NamedTuple):
    """Asks the parent's `ChunkBroker`. The answer has a `Claim` for each id."""

    ids: list[bytes]


class RangeRead(NamedTuple):
    """The pages from `start` to `end` have been read, so that the shadow can free them."""

    start: int
    end: int


class AllRead(NamedTuple):
    """All pages have been read, though not all are stored yet."""


class PackCached(NamedTuple):
    """A pack is in the node's cache, from where the parent uploads it."""

    name: str
    digest: str
    size: int


class CacheFailed(NamedTuple):
    """The cache has refused a pack. That one and all later ones go straight to the store."""

    why: str


@dataclass(frozen=True)
class StoreTask:
    """Store the pages of `source`. Each durable pack is sent to the parent as an `IndexedPack`."""

    source: PageFile
    begin: float
    """Where reading begins: see `StreamWriter.add_stream`."""
    report_reads: bool
    """Whether the parent wants `RangeRead`."""
    url: str = field(repr=False)
    config: RepositoryConfig
    cache: CacheEntry | None
    compression: Compression
    threads: int
    uploads: int
    memory: int
    """The most bytes that a `WorkerShare` will grant."""
    first_uploads: int = 0
    backlog: int | None = None
    """This and `first_uploads` are as in `WriterSizes`."""
    pack_target: int = WriterSizes.pack_target
    folder: str = ""
    """The folder of the tree's packs, in a large repository."""
    may_repeat: bool = False
    """Whether the parent answers `RequestFailed`, with whether to repeat the request."""
    is_save: bool = False
    """Whether the job leaves once its pages are in the cache. They then get there in the least time."""

    def run(self, parent: ParentLink) -> tuple[StoredStream, WriteStats]:
        """Return how the pages were cut, and the final counts."""
        source = self.source
        # Run on the NUMA node that holds the pages.
        if source.pid:
            numa_node = numa_nodes.node_of_process(source.pid, source.ranges)
        else:
            numa_node = numa_nodes.node_of_file(source.fd, source.ranges)
        numa_nodes.run_on(numa_node)

        monitor = PipelineMonitor()
        is_cached_save = self.is_save and self.cache is not None
        # Half of the uploading threads stay free for the page cache.
        direct_writes = min(_MOST_DIRECT_WRITES, (self.first_uploads or self.uploads) // 2)
        backend = (
            _PackBackend(self.url, self.cache, parent, direct_writes if is_cached_save else 0)
            if self.cache
            else open_backend(self.url, known_to_work=True)
        )
        if self.may_repeat:
            backend = RepeatingBackend(backend, parent.ask)
        writer = StreamWriter(
            monitor,
            Repository(backend, self.config),
            ParentBroker(parent),
            threads=self.threads,
            memory=self.memory,
            on_stored=parent.tell,
            compression=self.compression,
            worker_init=thread_priority.yield_to_job,
            sizes=WriterSizes(
                uploaders=self.uploads,
                first_uploaders=self.first_uploads,
                backlog=self.backlog,
                pack_target=self.pack_target,
            ),
            restorable=False,
            folder=self.folder,
            has_deadline=is_cached_save,
        )
        writer.resize(0)  # until the parent has granted a share

        # Another thread stores the pages, while this one reports to the parent and applies its answers.
        share = _renew_share(parent, writer, None)
        pool = ThreadPoolExecutor(1, "read", initializer=thread_priority.yield_to_job)
        storing = pool.submit(self._store, parent, writer)
        while not wait([storing], STATUS_SECONDS).done and monitor.failure is None:
            share = _renew_share(parent, writer, share)
        if monitor.failure is not None:  # the first error; the thread's own may be only its consequence
            raise monitor.failure
        return storing.result(), writer.stats

    def _store(self, parent: ParentLink, writer: StreamWriter) -> StoredStream:
        was_read = (lambda start, end: parent.tell(RangeRead(start, end))) if self.report_reads else None
        writer.add_stream("pages", replace(self.source, was_read=was_read), "pages", begin=self.begin)
        parent.tell(AllRead())
        return writer.finish().streams[0]


def _renew_share(parent: ParentLink, writer: StreamWriter, before: WorkerShare | None) -> WorkerShare:
    """Report to the parent, and apply the memory and priority that it grants, if those have changed."""
    share: WorkerShare = parent.ask(StoreStatus(writer.stats, writer.buffer_bytes))
    if share != before:
        writer.resize(share.memory)
        thread_priority.set_job_waits(share.job_waits)
        thread_priority.set_session_nice(
            0 if share.job_waits else thread_priority.session_nice(share.workers)
        )
    return share


class ParentBroker:
    """A `ChunkBroker` that asks the parent's broker. That one may have to ask another node, so the claims of
    all threads that have queued up meanwhile go in one message.
    """

    def __init__(self, parent: ParentLink) -> None:
        self._parent = parent
        self._lock = threading.Lock()
        self._waiting: deque[tuple[Sequence[bytes], list[Claim]]] = deque()

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        answers: list[Claim] = []
        self._waiting.append((ids, answers))
        with self._lock:
            # The thread that held the lock before may have asked for this one too.
            if not answers and self._waiting:
                self._ask_for_waiting_threads()
        if len(answers) != len(ids):
            raise ConnectionError("the parent process has not answered")
        return answers

    def _ask_for_waiting_threads(self) -> None:
        """Send the ids of all waiting threads in one message, and fill each thread's list of answers."""
        batch = [self._waiting.popleft() for _ in range(len(self._waiting))]
        all_ids = [chunk_id for ids, _ in batch for chunk_id in ids]
        claims = self._parent.ask(ClaimsWanted(all_ids))
        start = 0
        for ids, answers in batch:
            answers.extend(claims[start : start + len(ids)])
            start += len(ids)


class _PackBackend(ForwardingBackend):
    """Writes packs to the node's cache, and to the store once that has failed."""

    def __init__(self, url: str, cache: CacheEntry, parent: ParentLink, direct_writes: int = 0) -> None:
        super().__init__(url, known_to_work=True)
        self._direct_writes = threading.Semaphore(direct_writes)
        self._cache = cache
        self._parent = parent
        self._uncached = threading.Event()

    def put(self, name: str, data: Bytes) -> None:
        if not self._uncached.is_set():
            try:
                self._put_into_cache(name, data)
            except (OSError, CwError) as error:
                self._uncached.set()
                self._parent.tell(CacheFailed(error.message if isinstance(error, CwError) else str(error)))
            else:
                self._parent.tell(PackCached(name, layout.content_digest(data), len(data)))
                return
        super().put(name, data)

    def _put_into_cache(self, name: str, data: Bytes) -> None:
        directly = self._direct_writes.acquire(blocking=False)
        try:
            self._cache.put(name, data, directly=directly)
        finally:
            if directly:
                self._direct_writes.release()
