"""What a page worker does in a restore: it fetches, verifies and writes one part of the large streams."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from cw_snapshot._system.destinations import Destination
from cw_snapshot.coordinator.dataplane.cache.read_backend import NearestFirstBackend
from cw_snapshot.coordinator.dataplane.page_workers.messages import ParentLink
from cw_snapshot.coordinator.dataplane.page_workers.process import STATUS_SECONDS
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.config import RepositoryConfig
from cw_snapshot.storage.read.bytes_streams import PlainSink
from cw_snapshot.storage.read.tree_parts import TreePart


@dataclass(frozen=True)
class RestoreTask:
    """Write the pages of `part` to their streams' destinations. Tells the parent the bytes written so far."""

    part: TreePart
    destinations: Mapping[str, Sequence[Destination]]
    open_backend: Callable[[], Backend] = field(repr=False)
    config: RepositoryConfig
    threads: int
    downloads: int
    memory: int
    """Bytes for the downloads' buffers."""
    first_downloads: int = 0
    """As for `TreeReader.restore_pages`."""

    def run(self, parent: ParentLink) -> dict[str, int]:
        """Return the bytes that came from each kind of source, in a restore from the agents' caches."""
        reported_at = 0.0

        def progress(done: int, total: int) -> None:
            nonlocal reported_at
            if done == total or time.monotonic() - reported_at > STATUS_SECONDS:
                reported_at = time.monotonic()
                parent.tell(done)

        backend = self.open_backend()
        # The task has the parent's descriptor numbers; translate them to ours.
        destinations = {
            name: [
                replace(destination, fd=parent.descriptor(destination.fd))
                for destination in stream_destinations
            ]
            for name, stream_destinations in self.destinations.items()
        }
        replace(self, destinations=destinations).write(Repository(backend, self.config), progress)
        return backend.source_bytes if isinstance(backend, NearestFirstBackend) else {}

    def write(self, repository: Repository, progress: Callable[[int, int], None]) -> None:
        """Do the work in this process."""
        sinks = {name: PlainSink(destinations) for name, destinations in self.destinations.items()}
        self.part.reader(repository).restore_pages(
            sinks,
            threads=self.threads,
            progress=progress,
            downloads=self.downloads,
            first_downloads=self.first_downloads,
            memory=self.memory,
        )
