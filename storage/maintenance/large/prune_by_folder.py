"""The order of the prune of a *large* repository, in which each of the 256 folders of packs is pruned alone.

    preview   If retention rules would delete snapshots, a dry run of the next two steps comes first. It
              refuses the whole prune if a snapshot that the rules keep is damaged.
    catalog   Apply the rules, and prune what is in no folder, such as manifests (`catalog_prune.py`).
    folders   Prune each folder's packs (`folder_prune.py`): on any machine, in any order, or all at once.

Two fields of `PruneOptions` say which step a call belongs to. If `folders` is set, only those folders are
pruned. `ignored` is set only in the preview, and has the snapshots that the rules would delete.

A commit names the folders that each tree relies on. If a tree names several, or none, no folder's prune can
tell whether it is whole. So the preview checks such trees separately (`spread_trees.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import islice

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import REQUEST_THREADS
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.errors import FolderNotPrunedError, PruneRefusedError
from cw_snapshot.storage.maintenance.large.catalog_prune import CatalogPrune
from cw_snapshot.storage.maintenance.large.folder_prune import CommitCache, FolderPrune, FolderView
from cw_snapshot.storage.maintenance.large.spread_trees import check_spread_trees
from cw_snapshot.storage.maintenance.prune_options import PruneOptions, PruneResult
from cw_snapshot.storage.write.stream_writer import WriterSizes

_PAGE = 1000
"""The objects that a store lists for one request."""
FolderPruner = Callable[[PruneOptions], PruneResult]
"""Prunes the `folders` of these options, as `prune_folders` does."""


def prune_large(
    repository: Repository,
    options: PruneOptions,
    sizes: WriterSizes | None,
    log: Callable[[str], None],
    prune_elsewhere: FolderPruner | None,
) -> PruneResult:
    """Prune the catalog, unless `options` names folders, and then the folders.

    :param sizes: the sizes of the new packs into which needed chunks are copied; None for the defaults.
    :param prune_elsewhere: prunes the folders instead of this process, for example on agents.
    :raises PruneRefusedError: a commit is damaged, or the rules would delete snapshots while a kept snapshot
        is damaged.
    """
    pruner = prune_elsewhere or (lambda chosen: prune_folders(repository, chosen, sizes, log))
    if options.folders is not None:
        return pruner(options)
    in_use = _folders_in_use(repository)
    folder_options = replace(options, policy=RetentionPolicy(), job=None, folders=in_use)
    if options.dry_run or not options.policy.empty:
        preview = CatalogPrune(repository, replace(options, dry_run=True), lambda _: None).run()
        if options.dry_run or preview.removed:
            # As in an ordinary repository, no snapshot goes while one that the rules keep is damaged.
            without_expired = replace(folder_options, ignored=frozenset(preview.removed))
            preview.add(_dry_run(repository, without_expired, pruner))
        if options.dry_run:
            return preview
    result = CatalogPrune(repository, options, log).run()
    result.add(pruner(folder_options))
    return result


def prune_folders(
    repository: Repository, options: PruneOptions, sizes: WriterSizes | None, log: Callable[[str], None]
) -> PruneResult:
    """Prune the `folders` of `options`, one after the other. A damaged folder does not stop the others."""
    folders = options.folders or ()
    total = PruneResult()
    commits: CommitCache = {}
    # With `alone`, the user promises that no take runs, and packs may go without the usual grace period. In
    # case one does run, `note_hurry` stores a note that makes takes check their chunks before they commit.
    # The note counts for an hour, so it is renewed.
    is_hurried = bool(folders) and options.alone and not options.dry_run
    noted_at = -math.inf
    for number, folder in enumerate(folders, 1):
        if is_hurried and trash.boot_clock() - noted_at > trash.trusted_seconds() / 2:
            noted_at = trash.boot_clock()
            trash.note_hurry(repository.backend, repository.cipher)
        if not options.dry_run:
            log(f"pruning folder {folder} ({number} of {len(folders)})")
        try:
            view = FolderView(repository, folder, commits)
            result = FolderPrune(view, options, sizes).run()
            rules_would_delete = bool(options.ignored)
            if rules_would_delete:
                _check_trees_that_begin_in(view, options)
            total.add(result)
        except PruneRefusedError as error:
            total.problems.append(FolderNotPrunedError(folder=folder, evidence=error.evidence))
    if is_hurried:  # for the takes that have begun meanwhile
        trash.note_hurry(repository.backend, repository.cipher)
    return total


def _dry_run(repository: Repository, options: PruneOptions, pruner: FolderPruner) -> PruneResult:
    """Return what a prune of all folders would do without the snapshots in `options.ignored`.

    :raises PruneRefusedError: one of the other snapshots is damaged.
    """
    commits, _ = repository.read_commits(repository.list_snapshots())
    # A folder that commits name may have lost all its objects.
    all_folders = set(options.folders or ())
    for commit in commits:
        for node in commit.nodes:
            all_folders.update(node.folders or ())
    result = pruner(replace(options, folders=tuple(sorted(all_folders)), dry_run=True))
    if result.problems:
        evidence = sorted({line for problem in result.problems for line in problem.evidence})
        raise PruneRefusedError(count=len(evidence), evidence=evidence)
    if options.ignored:
        # Trees without folders are checked here, because their search grows with the repository.
        check_spread_trees(repository, commits, lambda folders: folders is None, options)
    return result


def _check_trees_that_begin_in(view: FolderView, options: PruneOptions) -> None:
    """Check the trees of several folders whose first folder is this view's. So each tree is checked once, and
    the agents share that work.
    """

    def begins_here(folders: frozenset[str] | None) -> bool:
        return min(folders) == view.folder if folders else False

    commits, _ = view.read_commits(view.list_snapshots())
    check_spread_trees(view, commits, begins_here, options)


def _folders_in_use(repository: Repository) -> tuple[str, ...]:
    """Return the folders that have packs, index objects or trash entries."""
    used: set[str] = set()
    for kind in (layout.PACKS, layout.INDEXES, layout.TRASH):
        # One page of the listing may show all objects. If it is full, each other folder is asked for one.
        page = list(islice(repository.backend.list(kind), _PAGE))
        used.update(layout.folder_in(stored.name) for stored in page)
        if len(page) == _PAGE:
            prefixes = [layout.in_folder(kind, folder) for folder in layout.FOLDERS if folder not in used]
            with ThreadPoolExecutor(REQUEST_THREADS) as pool:
                first_objects = pool.map(lambda prefix: next(repository.backend.list(prefix), None), prefixes)
                used.update(layout.folder_in(stored.name) for stored in first_objects if stored)
    return tuple(folder for folder in layout.FOLDERS if folder in used)
