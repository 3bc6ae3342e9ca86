"""Downloads a tree's data in a restore, and writes it into files and processes.

A snapshot stores a tree as named *streams*: files such as criu's images, which have a size, and the memory of
processes, whose size is None. A *family* is a group of forked processes that share pages.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

from cw_snapshot.coordinator.dataplane.page_workers.parallel_restore import ParallelRestore
from cw_snapshot.coordinator.dataplane.prefetch_threads import prefetch_threads
from cw_snapshot.coordinator.dataplane.request_limits import request_limits, restore_memory
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.node.phases.restoring.stored_files import StoredFiles
from cw_snapshot.coordinator.protocol.deadlines import DeadlineInputs
from cw_snapshot.coordinator.protocol.messages.restore import (
    RestorePagesResult,
)
from cw_snapshot.snapshot.files.take import at_rest
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.memory.staging.family_staging import is_worth_staging
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.prefetch import Prefetcher
from cw_snapshot.storage.read.reader import TreeReader


def size_of(reader: TreeReader) -> DeadlineInputs:
    """Return the sizes from which the time limits of a restore are computed."""
    connections = sum(name.startswith("image/tcp-stream-") for name in reader.streams)
    file_bytes = sum(stream.size or 0 for stream in reader.streams.values())
    pages = sum(
        int(stream.extents["pages"].sum()) for stream in reader.streams.values() if stream.size is None
    )
    return DeadlineInputs(len(reader.metadata["processes"]), pages * PAGE_SIZE, connections, file_bytes)


def _staged_families(reader: TreeReader) -> dict[str, int]:
    """Return the sizes of the streams of shared pages that are written into criu's memory, by name."""
    return {
        name: stream.size
        for name, stream in reader.streams.items()
        if stream.size and is_worth_staging(name, stream.size)
    }


class RestoreStreams:
    """Call :meth:`start` in PLAN, :meth:`write_files` in FETCH, and :meth:`write_pages` in PAGES."""

    def __init__(
        self, repository: Repository, reader: TreeReader, manifest: ManifestRef, context: OperationContext
    ) -> None:
        self._repository = repository
        self._reader = reader
        self._context = context
        self._settings = context.settings
        headroom = min(group.headroom for group in cgroups.memory_of([os.getpid()]))
        in_memory = (stream for name, stream in reader.streams.items() if not name.startswith(at_rest.PREFIX))
        pages = sum(int(stream.extents["pages"].sum()) for stream in in_memory)
        self._memory = restore_memory(self._settings, headroom, pages * PAGE_SIZE)
        self._parallel = ParallelRestore(
            repository, reader, manifest, self._settings, self._memory.downloads, context.open_caches
        )
        self._prefetch_threads = 0
        self._prefetcher: Prefetcher | None = None

    def start(self) -> None:
        """Start the page workers, and prefetch the pages that are written first."""
        self._prefetch_threads = prefetch_threads(self._repository.backend, self._settings.threads)
        self._parallel.start_workers(
            name for name in self._reader.streams if name.startswith(("pages/", "gpu/"))
        )
        self._prefetch(list(_staged_families(self._reader)) or self._small_process_streams())

    def _small_process_streams(self) -> Iterator[str]:
        for name in self._reader.streams:
            if name.startswith("pages/") and not self._parallel.is_large(name):
                yield name

    def _prefetch(self, names: Iterable[str]) -> None:
        """Start fetching and decompressing these streams in background threads. This uses cores that would be
        idle while the restore checks files and criu rebuilds the skeleton.
        """
        if self._prefetch_threads:
            self._prefetcher = self._reader.prefetch(
                list(names), threads=self._prefetch_threads, memory=self._memory.prefetch
            )

    def write_files(self, tree_restore: TreeRestore, snapshot: str) -> None:
        """Write all that criu needs: its images, the job's files, and the pages of families."""
        reader = self._reader
        families = _staged_families(reader)
        sizes = {
            name: stream.size
            for name, stream in reader.streams.items()
            if stream.size is not None and name not in families
        }
        reader.restore_pages(tree_restore.image_sinks(sizes), threads=self._settings.threads)

        tree_restore.prepare(StoredFiles(reader, self._settings.threads).write, snapshot)
        if families:
            with tree_restore.family_sinks(families) as sinks:
                downloads = request_limits(self._settings)
                reader.restore_pages(
                    sinks,
                    threads=self._settings.threads,
                    prefetcher=self._prefetcher,
                    downloads=downloads.most,
                    first_downloads=downloads.first,
                    memory=self._memory.downloads,
                )
                self._prefetch(self._small_process_streams())

    def write_pages(self, tree_restore: TreeRestore) -> RestorePagesResult:
        """Write the private pages into the rebuilt processes."""
        written_bytes = 0

        def progress(done: int, total: int) -> None:
            nonlocal written_bytes
            written_bytes = total
            self._context.progress(done, total)

        self._parallel.restore_pages(tree_restore.sinks(), progress, self._prefetcher)
        result: RestorePagesResult = {"poured_bytes": written_bytes}
        if self._context.source_bytes:
            workers_bytes = self._parallel.source_bytes
            result["source_bytes"] = {
                kind: own_bytes + workers_bytes[kind]
                for kind, own_bytes in self._context.source_bytes.items()
            }
        return result

    def cancel(self) -> None:
        if self._prefetcher is not None:
            self._prefetcher.cancel()
        self._parallel.close()
