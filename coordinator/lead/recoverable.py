"""Which snapshots of a job a recovery can still have, and from where."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal

from cw_snapshot.coordinator.lead.cluster import Cluster
from cw_snapshot.coordinator.opening import open_repository
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.storage.commit import Commit
from cw_snapshot.storage.marks import bad_snapshots
from cw_snapshot.storage.order import in_order
from cw_snapshot.storage.repository import Repository


@dataclass(frozen=True, slots=True)
class Candidate:
    commit: Commit
    level: Literal["durable", "recoverable"]


@dataclass(frozen=True, slots=True)
class Sources:
    snapshots: list[Candidate]
    """Newest first."""
    notes: list[str]
    """About the snapshots that were passed over."""
    repository: Repository
    """What to restore them from."""


@contextmanager
def sources(settings: Settings, cluster: Cluster, job: str, alive: Sequence[str]) -> Iterator[Sources]:
    """The snapshots of the job with this id that the nodes `alive` and the store can provide."""
    del cluster, alive
    repository = open_repository(settings)
    commits, damaged = repository.read_commits(repository.list_snapshots(job))
    bad = bad_snapshots(repository, job)
    notes = [error.message for error in damaged] + [f"{ref.snapshot} is marked as bad" for ref in sorted(bad)]
    good = [commit for commit in in_order(commits, datetime.now(UTC)) if commit.ref not in bad]
    yield Sources([Candidate(commit, "durable") for commit in reversed(good)], notes, repository)
