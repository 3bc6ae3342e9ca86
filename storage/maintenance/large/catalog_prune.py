"""Pruning a large repository's *catalog*, which is all that is in no folder of packs: commits, manifests,
locations and metadata objects.

A *large* repository is pruned in parts: first the catalog, and then each folder of packs (`folder_prune.py`).
This part applies the retention rules, and frees the objects that no remaining commit names. It reads no
manifest. It overrides steps of `PruneRun`.

It also looks after three things that belong to no single folder:

- the *fence*, an index object without packs, which makes older releases refuse to prune;
- the *folder notes*, which say in which folders each commit has data (`catalog/folder_notes.py`);
- the index objects and trash entries from before `repo upgrade`, or of older releases, which name packs of
  all folders. Each is deleted once its packs are gone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.catalog import folder_notes
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.trash import TrashEntry
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError, StoreFullError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from cw_snapshot.storage.maintenance.prune_options import PruneOptions
from cw_snapshot.storage.maintenance.prune_run import PruneRun
from cw_snapshot.storage.maintenance.prune_scan import RepositoryScan
from cw_snapshot.storage.maintenance.usage import StoredPacks, TreeUsage


def _survey_commits(
    refs: Sequence[SnapshotRef],
    packs: StoredPacks,
    on_tree: Callable[[SnapshotRef, TreeUsage | IntegrityError], object],
    *,
    threads: int,
) -> set[SnapshotRef]:
    """Call `on_tree` for each tree of these snapshots, or with the error of a damaged commit. Return the
    snapshots that no longer exist. This stands in for `scan_usage`, which would also look for all chunks.
    """

    def read(ref: SnapshotRef) -> Commit | IntegrityError | None:
        try:
            return packs.repository.read_commit(ref)
        except SnapshotNotFoundError:
            return None
        except IntegrityError as error:
            return error

    deleted = set()
    with ThreadPoolExecutor(max(threads, REQUEST_THREADS)) as pool:
        for ref, outcome in zip(refs, pool.map(read, refs), strict=True):
            if outcome is None:
                deleted.add(ref)
            elif isinstance(outcome, IntegrityError):
                on_tree(ref, outcome)
            else:
                for node in outcome.nodes:
                    on_tree(ref, TreeUsage(outcome, node))
    return deleted


class CatalogPrune(PruneRun):
    """The prune of the catalog. It runs the usual steps on a view of the repository that has no packs."""

    _survey = staticmethod(_survey_commits)

    def __init__(self, repository: Repository, options: PruneOptions, log: Callable[[str], None]) -> None:
        super().__init__(repository.in_folders(()), options, None, log)
        self._whole_repository = repository

    def _has_packs_left(self, entry: TrashEntry, left: Set[str]) -> bool:
        """Ask the store. `left` is always empty here, because this prune's view lists no packs."""
        return self._any_exists(entry.packs)

    def _delete_orphans(self, scan: RepositoryScan) -> None:
        super()._delete_orphans(scan)
        self._update_notes()
        self._update_indexes_without_folder()

    def _update_indexes_without_folder(self) -> None:
        """Delete those whose packs are all gone, and replace a lost fence."""
        has_fence = False
        keys_without_folder = [key for key in self._whole_repository.list_indexes() if "/" not in key]
        for key in keys_without_folder:
            with suppress(IntegrityError):  # `repo verify` reports it, and no folder's prune needs it
                packs = self._whole_repository.read_index(key)
                if not packs:  # the fence, which keeps older releases from pruning
                    has_fence = True
                elif not self._any_exists(pack.digest for pack in packs):
                    self._deleter.delete_if_permitted([layout.index_name(key)])
        if not has_fence:
            with suppress(StoreFullError):
                self._whole_repository.put_fence()

    def _update_notes(self) -> None:
        """Write the missing notes of folders, and delete those that no longer count."""
        names = {note.name for note in self._backend.list(layout.FOLDER_NOTES)}
        commits = self._whole_repository.list_commits()  # second, since a note is written after its commit
        valid = folder_notes.valid_notes(self._whole_repository.config.key, names, commits)
        self._deleter.delete_if_permitted(names - valid.keys())

        def write(ref: SnapshotRef) -> None:
            # Without a note, each folder's prune reads the commit itself.
            with suppress(SnapshotNotFoundError, IntegrityError, StoreFullError):
                self._whole_repository.note_folders(ref, commits[ref])

        without_note = commits.keys() - {ref for ref, _ in valid.values()}
        with ThreadPoolExecutor(REQUEST_THREADS) as pool:
            list(pool.map(write, without_note))

    def _any_exists(self, packs: Iterable[str]) -> bool:
        return any(self._backend.head(layout.pack_name(digest)) is not None for digest in packs)
