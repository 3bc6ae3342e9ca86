"""Pruning one folder of a large repository, at a cost that grows only with that folder.

Packs lie in 256 folders. In a *large* repository, each folder has its own index objects (lists of its packs'
chunks), and a commit names the folders that each of its trees relies on. A tree that names no folders, as
from an older release, counts in all. `FolderPrune` runs the usual steps (`prune_run.py`) on a *view*:
a `Repository` that shows only one folder's packs, and only the trees that rely on it.

Invariant: if a folder has a chunk of a tree that relies on the folder, it keeps a copy of that chunk. A
folder's prune copies chunks only within the folder. So each folder is safe for the same reasons as an
ordinary repository.

One thing differs: a chunk that the folder lacks may be in another folder. That has two consequences.

- The prune refuses for missing chunks only if the tree names no other folder, or if the search met errors.
- So a lost index object may go unnoticed, and its packs would seem unneeded. The view therefore reads the
  *footer*, a pack's own list of chunks, of each old pack that no index object of the folder lists.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Set
from dataclasses import replace

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.catalog import folder_notes, trash
from cw_snapshot.storage.catalog.pack_catalog import INDEX_BATCH, OnDamage
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.trash import TrashEntry
from cw_snapshot.storage.errors import IntegrityError, ObjectMissingError, ObjectUnreadableError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.maintenance.index_pass import detached
from cw_snapshot.storage.maintenance.prune_options import PruneOptions
from cw_snapshot.storage.maintenance.prune_run import PruneRun
from cw_snapshot.storage.maintenance.prune_scan import RepositoryScan
from cw_snapshot.storage.write.stream_writer import WriterSizes

CommitCache = dict[SnapshotRef, tuple[tuple[int, float], Commit]]
"""The commits that the prunes of other folders have read, each with the size and time of its object. A
restored training may delete a commit and create it again.
"""


class FooterReadingView(Repository):
    """Some folders of a large repository, or all. Their index also has the old packs that no index object
    lists.
    """

    def __init__(self, repository: Repository, folders: frozenset[str] | None) -> None:
        super().__init__(repository.backend, repository.config)
        self.folders = folders
        self._settled_before = -math.inf
        """Packs stored up to this time, by the store's clock, are *old*. A prune leaves the others alone."""
        self._footers: dict[str, IndexedPack] = {}
        """The packs whose footers have been read, by digest."""

    def set_clock(self, now: float, options: PruneOptions) -> None:
        """Decide which packs are old, given the time at which a scan with these options begins."""
        self._settled_before = now - min(options.grace, trash.SHORTEST_GRACE).total_seconds()

    def iter_indexes(
        self,
        on_damage: OnDamage,
        select: Callable[[list[IndexedPack]], list[IndexedPack]] = list,
        batch_bytes: float = INDEX_BATCH,
    ) -> Iterator[list[IndexedPack]]:
        """Yield the packs of the folders' index objects, and then the old packs that those lack.

        Such a pack is of a dead take, or of an older release, or its index object was lost. A chunk that a
        folder seems to lack may be in another folder, so only the pack's footer shows whether it is needed.
        """
        indexed: set[str] = set()
        for packs in super().iter_indexes(on_damage, select, batch_bytes):
            indexed.update(pack.digest for pack in packs)
            yield packs

        unindexed_sizes = {}
        for listed in self.list_objects(layout.PACKS):
            digest = layout.digest_of(listed.name)
            if not digest or digest in indexed:
                continue
            if listed.modified <= self._settled_before:
                unindexed_sizes[digest] = listed.size

        unread = {digest: unindexed_sizes[digest] for digest in unindexed_sizes.keys() - self._footers.keys()}
        new_packs, errors = self.read_footers(unread)
        has_bad_footers = not all(isinstance(error, ObjectMissingError) for error in errors)
        if has_bad_footers:
            without_footer = unread.keys() - {pack.digest for pack in new_packs}
            new_packs += self._in_indexes_without_folder(without_footer, on_damage)
        for error in errors:
            if isinstance(error, ObjectUnreadableError):  # the pack may hold anything
                on_damage(error)
        # Their take may still run. The flag `interim` says so, and spares them for the whole grace period.
        self._footers.update((pack.digest, replace(pack, interim=True)) for pack in new_packs)
        yield select([self._footers[digest] for digest in unindexed_sizes if digest in self._footers])

    def _in_indexes_without_folder(self, digests: Set[str], on_damage: OnDamage) -> list[IndexedPack]:
        """Look for these packs in the index objects from before `repo upgrade`, or of older releases.
        Through those a restore can use a pack whose footer is damaged.
        """
        packs: list[IndexedPack] = []
        for key in Repository(self.backend, self.config).list_indexes():
            is_in_no_folder = "/" not in key
            if is_in_no_folder:
                try:
                    packs += (detached(pack) for pack in self.read_index(key) if pack.digest in digests)
                except ObjectUnreadableError as error:
                    on_damage(error)
                except IntegrityError:  # no restore can read it either
                    continue
        return packs


class FolderView(FooterReadingView):
    """One folder of a large repository, and of each commit the trees that may rely on that folder."""

    def __init__(self, repository: Repository, folder: str, commits: CommitCache) -> None:
        super().__init__(repository, frozenset([folder]))
        self.folder = folder
        self._commits = commits
        self._listed: dict[SnapshotRef, StoredObject] = {}

    def list_snapshots(self, job: str | None = None) -> list[SnapshotRef]:
        """List the snapshots, except those whose folder notes say that they have no data in this folder."""
        listed = self.list_commits(job)
        self._listed.update(listed)
        names = (note.name for note in self.backend.list(layout.in_folder(layout.FOLDER_NOTES, job or "")))
        notes = folder_notes.valid_notes(self.config.key, names, listed)
        return sorted(listed.keys() - folder_notes.without_data_in(self.folder, notes.values()))

    def read_commit(self, ref: SnapshotRef) -> Commit:
        """Return a commit with only the trees that may rely on this folder. `list_snapshots` must have listed
        it, because the listed size and time tell whether the cached commit is still valid.
        """
        version = (self._listed[ref].size, self._listed[ref].modified)
        cached_version, commit = self._commits.get(ref, (None, None))
        if commit is None or cached_version != version:
            commit = replace(super().read_commit(ref), indexes=())
            self._commits[ref] = version, commit
        nodes = [node for node in commit.nodes if node.folders is None or self.folder in node.folders]
        return replace(commit, nodes=tuple(nodes))


class FolderPrune(PruneRun):
    """The prune of one folder's packs, index objects and trash entries."""

    def __init__(self, view: FolderView, options: PruneOptions, sizes: WriterSizes | None) -> None:
        super().__init__(view, options, sizes, lambda _: None)
        self._view = view

    def _clock(self) -> float:
        """Return the time at which a scan begins, and tell the view, which decides by it what is old."""
        now = super()._clock()
        self._view.set_clock(now, self._options)
        return now

    def _own_entries(self, scan: RepositoryScan) -> list[TrashEntry]:
        return [entry for entry in scan.entries if layout.folder_in(entry.name) == self._view.folder]

    def _unreferenced_manifests(self, scan: RepositoryScan) -> list[str]:
        return []  # this scan knows only the trees of one folder

    def _delete_orphans(self, scan: RepositoryScan) -> None:
        """Leave orphans to the catalog's prune, since this scan knows only the trees of one folder."""
