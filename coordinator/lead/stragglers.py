"""Watches a job for the rank, node or link that all others wait for."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from cw_snapshot.coordinator.lead.cluster import Cluster
from cw_snapshot.coordinator.records.cluster_records import ClusterJob


@dataclass(frozen=True, slots=True)
class Verdict:
    kind: Literal["rank", "node", "link", "none", "unknown"]
    node: str | None = None
    """The node to leave. For a link, None unless the slow end is known."""
    rank: int | None = None
    link: str | None = None
    evidence: list[str] = field(default_factory=list)


class Watch:
    """Keep one for as long as the job's incarnation and nodes stay the same."""

    def __init__(self, job: ClusterJob, cluster: Cluster) -> None:
        self._job, self._cluster = job, cluster

    def look(self) -> Verdict:
        """Judge the time since the last verdict. Never raises for a silent node: that is `unknown`."""
        return Verdict("unknown", evidence=["no rank reports its collectives"])
