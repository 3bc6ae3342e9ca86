"""Deleting objects for a prune, beside other prunes, and in a store that may refuse."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence, Set
from contextlib import suppress

from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoreNotPermittedError
from cw_snapshot.storage.maintenance.prune_options import PruneResult
from cw_snapshot.storage.maintenance.prune_scan import RepositoryScan, read_own_trash
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers

DELETERS = 8
"""Number of threads that delete objects. They mostly wait for the store."""


class PruneDeleter:
    """Deletes a prune's objects, and notes in its `result` what stood in the way. Thread-safe."""

    def __init__(self, repository: Repository, result: PruneResult) -> None:
        self._repository = repository
        self._backend = repository.backend
        self._result = result
        self._lock = threading.Lock()

    def delete_while_safe(
        self,
        names: Sequence[str],
        scan: RepositoryScan,
        needed_packs: Set[str],
        on_deleted: Callable[[str], None],
    ) -> None:
        """Delete objects in parallel. Stop for good, with the result's `interrupted`, once a concurrent prune
        has marked one of `needed_packs`, which hold the chunks that snapshots need.

        A pack that gets marked still exists for at least `trash.SHORTEST_GRACE`, so the marks are read again
        only from time to time.
        """
        trash_read_at = scan.began

        def delete(name: str) -> None:
            nonlocal trash_read_at
            with self._lock:
                is_outdated = trash.boot_clock() - trash_read_at > trash.trusted_seconds()
                if is_outdated and not self._result.interrupted:
                    trash_read_at = trash.boot_clock()
                    self._result.interrupted = self._any_marked_since(scan, needed_packs)
                if self._result.interrupted:
                    return
            if self.delete(name):
                on_deleted(name)

        _in_parallel(delete, names)

    def delete(self, name: str) -> bool:
        """Delete an object, and return False if the store does not permit that."""
        try:
            self._backend.delete(name)
        except StoreNotPermittedError:  # an object lock, or append-only keys
            with self._lock:
                self._result.retained += 1
            return False
        return True

    def delete_if_permitted(self, names: Iterable[str]) -> None:
        """Delete objects, and ignore refusals: keeping such an object does no harm."""

        def delete(name: str) -> None:
            with suppress(StoreNotPermittedError):
                self._backend.delete(name)

        _in_parallel(delete, list(names))

    def _any_marked_since(self, scan: RepositoryScan, packs: Set[str]) -> bool:
        new_entries = read_own_trash(self._repository, {entry.name for entry in scan.entries})
        # An unreadable entry may name any pack.
        return any(entry.damage or entry.packs & packs for entry in new_entries)


def _in_parallel(delete: Callable[[str], None], names: Sequence[str]) -> None:
    threads = min(DELETERS, len(names))
    if threads:
        run_workers(PipelineMonitor(), names, lambda: delete, name="cw-delete", threads=threads)
