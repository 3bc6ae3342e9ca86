"""The summary in a snapshot's commit: what commands show and a restore needs, without reading a manifest.

The repository stores it as opaque JSON, and reads only the owner from it. Every field may be missing: older
releases wrote fewer, and one machine writes others than a cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypedDict, cast

from cw_snapshot.coordinator.protocol.messages.records import (
    ClusterJobJson,
    ContainerJson,
    JobRecordJson,
    ProcessIdentity,
    WriteStatsJson,
)
from cw_snapshot.storage.catalog.owners import OwnedSummary

if TYPE_CHECKING:
    from cw_snapshot.storage.format.commit import Commit


class TakeSummary(TypedDict, total=False):
    """The measurements of the take, with the names and meanings that they have in its report."""

    pause_seconds: float | None
    pages: WriteStatsJson
    # In a cluster:
    paused_at: float | None
    node_times: dict[str, dict[str, float]]
    # On one machine:
    pause_parts_seconds: dict[str, float]
    compared: dict[str, dict[str, float | None]]
    collapse: dict[str, Any] | None


class CommitSummary(OwnedSummary[JobRecordJson, ClusterJobJson], total=False):
    """A commit's summary. It inherits `job` (on one machine), `cluster_job`, and a container's `owner`."""

    take: TakeSummary
    processes: int
    containers: list[ContainerJson]
    """The container of each tree."""
    # In a cluster:
    interfaces: dict[str, dict[str, list[str]]]
    """Each node's addresses by interface, without the management interfaces."""
    management: dict[str, dict[str, list[str]]]
    """The same for the management interfaces."""
    records: list[JobRecordJson | None]
    """The record of each tree."""
    # On one machine:
    original: ProcessIdentity
    """The root process that was taken, without `space`: 0.1.0 fails on a field that it does not know."""
    original_space: int


def summary_of(commit: Commit) -> CommitSummary:
    """Return a commit's summary with its declared type."""
    return cast(CommitSummary, commit.summary)
