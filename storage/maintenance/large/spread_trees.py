"""Checking the trees that are spread over several folders, before retention rules delete other snapshots.

A large repository is pruned one folder of packs at a time, and a commit names the folders that each tree
relies on. If a tree has several, a folder's prune can't tell whether it is whole: a chunk that the folder
lacks may be in another. This check searches all folders of the tree, and no others. It writes nothing.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, PruneRefusedError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from cw_snapshot.storage.maintenance.large.folder_prune import FooterReadingView
from cw_snapshot.storage.maintenance.prune_options import PruneOptions
from cw_snapshot.storage.maintenance.usage import StoredPacks, TreeUsage, scan_usage

Folders = frozenset[str] | None
"""The folders that a tree names. None stands for all folders."""


class _SpreadTreesView(FooterReadingView):
    """Some folders, and of each commit the trees that name exactly these folders."""

    def __init__(
        self, repository: Repository, folders: Folders, commits: Mapping[SnapshotRef, Commit]
    ) -> None:
        super().__init__(repository, folders)
        self._commits = commits

    def read_commit(self, ref: SnapshotRef) -> Commit:
        commit = self._commits[ref]
        return replace(commit, nodes=tuple(node for node in commit.nodes if node.folders == self.folders))


def check_spread_trees(
    repository: Repository,
    commits: Iterable[Commit],
    chosen: Callable[[Folders], bool],
    options: PruneOptions,
) -> None:
    """Check that the trees of these commits that name several folders, or none, have all their chunks.
    Snapshots in `options.ignored` are left out.

    :param chosen: says whether the trees with these folders are checked by this call.
    :raises PruneRefusedError: a tree lacks chunks, or its manifest is damaged.
    """
    by_folders: dict[Folders, dict[SnapshotRef, Commit]] = {}
    for commit in commits:
        if commit.ref in options.ignored:
            continue
        for folders in {node.folders for node in commit.nodes}:
            is_spread = folders is None or len(folders) > 1
            if is_spread and chosen(folders):
                by_folders.setdefault(folders, {})[commit.ref] = commit
    evidence: set[str] = set()
    for folders, their_commits in by_folders.items():
        # A second search, because another prune may have moved chunks during the first.
        if _damage_of(repository, folders, their_commits, options):
            evidence |= _damage_of(repository, folders, their_commits, options)
    if evidence:
        raise PruneRefusedError(count=len(evidence), evidence=sorted(evidence))


def _damage_of(
    repository: Repository, folders: Folders, commits: Mapping[SnapshotRef, Commit], options: PruneOptions
) -> set[str]:
    """Return a message for each damaged or missing object of the trees that name exactly `folders`."""
    messages: set[str] = set()

    def note(_: SnapshotRef, tree: TreeUsage | IntegrityError) -> None:
        problems = [tree] if isinstance(tree, IntegrityError) else tree.problems
        messages.update(problem.message for problem in problems)

    view = _SpreadTreesView(repository, folders, commits)
    view.set_clock(time.time(), options)
    # Marks for deletion don't matter: a prune copies what a snapshot needs out of a marked pack.
    # `StoredPacks` gets no listing of packs, and so asks the store for each. A listing would grow with the
    # folders, and not with the trees.
    scan_usage(list(commits), StoredPacks(view, marked=()), note, threads=options.threads)
    return messages
