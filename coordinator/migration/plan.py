"""A migration's request, and its report with the predicted pause."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot.findings import Finding

_FIXED_SECONDS, _PROCESS_SECONDS = 0.2, 0.05
"""The fixed part of a migration's predicted pause, and the part for each process. They are rough estimates
for criu's dump and restore and the phases' round trips, not fitted to measurements.
"""
_Summed = Literal[
    "bytes", "changing_bytes", "ahead_bytes", "changed_bytes", "wire_bytes", "adopted_bytes", "poured_bytes"
]
_Figure = Literal[_Summed, "processes", "link_bytes_per_second", "ahead_pause_seconds"]
_SUMS: tuple[_Summed, ...] = get_args(_Summed)
TREE_FIELDS: tuple[_Figure, ...] = get_args(_Figure)
"""The names of a migrating tree's measurements (`TreeFigures`), in the report's order. They are literals so
that mypy checks their use.
"""


@dataclass(frozen=True, slots=True)
class MigrationRequest:
    """The options of `cw-snapshot migrate`."""

    job: str
    sources: Sequence[str]
    destinations: Sequence[str] = ()
    """The node to migrate to for each source node, in the same order; empty until `evacuate` has
    chosen spares.
    """
    interface: str | None = None
    """The network interface over which the source nodes send the pages; None for the first that is not for
    management.
    """
    force: bool = False
    gpu: bool = False
    """The job may use GPUs and NCCL. Without this, a job that does is refused."""

    def check(self, job: ClusterJob) -> None:
        """Check the sources and destinations against the job's nodes.

        :raises UsageError: the nodes don't fit the job.
        """
        nodes = ", ".join(dict.fromkeys(job.nodes))
        if strangers := [node for node in self.sources if node not in job.nodes]:
            raise UsageError(what=f"job {job.id} runs on {nodes}, not on {', '.join(strangers)}")
        if self.destinations and len(self.destinations) != len(self.sources):
            raise UsageError(what="--to needs one node for each node of --from, in the same order")
        if taken := [node for node in self.destinations if node in job.nodes]:
            raise UsageError(what=f"job {job.id} already runs on {', '.join(taken)}; --to needs other nodes")


@dataclass(slots=True)
class MigrationReport:
    """The result of a migration or its dry run, as far as it got."""

    job: str
    operation: str | None = None
    trees: list[dict[str, Any]] = field(default_factory=list)
    """The nodes and measurements of each migrating tree."""
    findings: list[Finding] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    pause_seconds: float | None = None
    phase_seconds: Mapping[str, float] = field(default_factory=dict)
    snapshot: str | None = None
    """The snapshot from which the job was restarted, if it could not be migrated live."""
    retries: list[dict[str, str]] = field(default_factory=list)
    """The error that ended each earlier, failed attempt at this migration."""

    @property
    def predicted_pause_seconds(self) -> float | None:
        """The predicted pause of the slowest tree. Trees of one node measure their network rate at the same
        time, so each one's rate already allows for sharing the link.
        """
        each = [
            _FIXED_SECONDS
            + _PROCESS_SECONDS * t["processes"]
            + t["changing_bytes"] / t["link_bytes_per_second"]
            for t in self.trees
            if "changing_bytes" in t
        ]
        return round(max(each), 3) if each else None

    def to_json(self) -> dict[str, Any]:
        known = [key for key in _SUMS if self.trees and all(key in tree for tree in self.trees)]
        return {
            "job": self.job,
            "operation": self.operation,
            "restarted": self.snapshot is not None,
            "snapshot": self.snapshot,
            "trees": self.trees,
            "predicted_pause_seconds": self.predicted_pause_seconds,
            "pause_seconds": self.pause_seconds,
            **{key: sum(tree[key] for tree in self.trees) if key in known else None for key in _SUMS},
            "phase_seconds": dict(self.phase_seconds),
            "findings": [finding.to_json() for finding in self.findings],
            "retries": self.retries,
            "notes": self.notes,
        }
