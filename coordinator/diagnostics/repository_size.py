"""`doctor`'s checks of whether an ordinary repository needs `repo upgrade`, which makes it a large one."""

from __future__ import annotations

import time
from contextlib import suppress

from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit

MOST_NODES = 30
"""Beyond this many nodes of 640 GB, one process can't delete as fast as they store."""
_DAY = 86400
_JOBS_READ = 256
"""How many of the newest jobs are read, so that the check's cost does not grow with the repository."""


def outgrown_findings(settings: Settings) -> list[Finding]:
    with suppress(CwError, OSError):  # the check `repository` reports that
        repository = open_repository(settings)
        finding = check_unfinished_upgrade(repository) or check_outgrown(repository)
        return [finding] if finding else []
    return []


def check_unfinished_upgrade(repository: Repository) -> Finding | None:
    """Warn if an ordinary repository has a fence: the index object with which an upgrade keeps prunes out."""
    if repository.config.large:
        return None
    sizes = repository.list_indexes()
    if not sizes:
        return None
    # A fence names no pack, so only the smallest index object can be one.
    smallest = min(sizes, key=lambda name: sizes[name])
    if repository.read_index(smallest):
        return None
    what = "`repo upgrade` was interrupted, so the repository can't be pruned"
    return Finding("repository-upgrading", Severity.WARNING, what, fix="run `cw-snapshot repo upgrade` again")


def recent_snapshots(repository: Repository) -> list[Commit]:
    """Return the newest snapshot of each job that was taken within a day."""
    newest = {ref.job: ref for ref in repository.list_snapshots()}.values()
    commits, _ = repository.read_commits(sorted(newest, key=lambda ref: ref.snapshot)[-_JOBS_READ:])
    recent = [commit for commit in commits if time.time() - commit.created.timestamp() < _DAY]
    return [commit for commit in recent if kind_of(commit) is EntryKind.SNAPSHOT]


def check_outgrown(repository: Repository) -> Finding | None:
    """Warn if more nodes have stored snapshots within a day than an ordinary repository serves."""
    if repository.config.large:
        return None
    nodes = {tree.node for commit in recent_snapshots(repository) for tree in commit.nodes}
    if len(nodes) <= MOST_NODES:
        return None
    return Finding(
        "repository-outgrown",
        Severity.WARNING,
        f"an ordinary repository serves about {MOST_NODES} nodes; beyond that, its prunes fall behind",
        f"{len(nodes)} nodes have stored snapshots within a day",
        "run `cw-snapshot repo upgrade`, which makes it large in place",
    )
