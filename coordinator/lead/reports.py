"""The results of takes and restores.

Each JSON document has common fields, and those of one machine or of a cluster (docs/reference/json.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.node.operations.refusals import remaining_refusals
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.snapshot.findings import Finding, Severity

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.operations.take_report import TreeTakeReport


def _of_all(facts: Mapping[str, Facts], key: str) -> list[Any]:
    return [one for told in facts.values() for one in told.get(key, ())]


@dataclass(slots=True)
class TakePlan:
    """What a take would find and cost."""

    job: str
    nodes: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The single-node `take --plan` document by node, or by tree if a node has several."""
    local: TreeTakeReport | None = None
    """The full account, where the tree is on this machine."""

    @property
    def pause_seconds(self) -> float:
        """All trees stay paused until the slowest has its shadows."""
        return max(float(node["predicted"]["pause_seconds"]) for node in self.nodes.values())

    @property
    def durable_seconds(self) -> float:
        return max(float(node["predicted"]["durable_seconds"]) for node in self.nodes.values())

    def findings(self, member: str) -> list[Finding]:
        return [Finding.from_json(finding) for finding in self.nodes[member]["findings"]]

    def refused(self, *, force: bool) -> bool:
        """Whether the take would be refused."""
        return any(remaining_refusals(self.findings(member), force=force) for member in self.nodes)

    def to_json(self) -> dict[str, Any]:
        more = {"pause_seconds": self.pause_seconds, "durable_seconds": self.durable_seconds}
        return self.local.to_json() if self.local else {"job": self.job, "nodes": self.nodes, **more}


@dataclass(slots=True)
class TakeReport:
    """A take, as far as it got."""

    job: str
    snapshot: str = ""
    nodes: list[str] = field(default_factory=list)
    pause_seconds: float | None = None
    """The longest pause of any tree; None with `--stop`."""
    paused_at: float | None = None
    """When the members were told to stop, in seconds since the epoch."""
    node_times: dict[str, dict[str, float]] = field(default_factory=dict)
    """By member: seconds after its own stop at which it reached each point of the pause."""
    node_facts: dict[str, Facts] = field(default_factory=dict)
    phase_ends: dict[str, float] = field(default_factory=dict)
    """Seconds from the start until all members had finished each phase."""
    phase_durations: dict[str, float] = field(default_factory=dict)
    durable_seconds: float = 0.0
    recoverable_seconds: float | None = None
    """None unless the snapshot is in the caches of two nodes."""
    stopped_job: bool = False
    retries: list[Facts] = field(default_factory=list)
    """What ended each earlier attempt."""
    notes: list[str] = field(default_factory=list)
    local: TreeTakeReport | None = None
    """The full account, where the tree is on this machine."""

    @property
    def findings(self) -> list[Finding]:
        """The findings of all trees; in a cluster the evidence names the node."""
        if self.local:
            return self.local.findings
        return [
            Finding.from_json(found).at(member)
            for member, facts in self.node_facts.items()
            for found in facts["findings"]
        ]

    @property
    def processes(self) -> int:
        return sum(facts["processes"] for facts in self.node_facts.values())

    @property
    def pages(self) -> dict[str, int]:
        """The page counters of all trees, added up."""
        stats = [facts["stats"] for facts in self.node_facts.values()]
        return {key: sum(one[key] for one in stats) for key in stats[0]} if stats else {}

    def warn(self, code: str, text: str) -> None:
        """Add a warning where readers of this kind of document look for it."""
        if self.local:
            self.local.findings.append(Finding(code, Severity.WARNING, text))
        else:
            self.notes.append(text)

    def to_json(self) -> dict[str, Any]:
        common = {
            "job": self.job,
            "snapshot": self.snapshot,
            "retries": self.retries,
            "notes": self.notes,
            "phase_durations": self.phase_durations,
        }
        if self.local:
            return self.local.to_json() | common
        return common | {
            "pause_seconds": self.pause_seconds,
            "durable_seconds": self.durable_seconds,
            "recoverable_seconds": self.recoverable_seconds,
            "findings": [finding.to_json() for finding in self.findings],
            "processes": self.processes,
            "pages": self.pages,
            "stopped_job": self.stopped_job,
            "nodes": self.nodes,
            "node_times": self.node_times,
            "node_facts": self.node_facts,
            "phase_seconds": self.phase_ends,
        }


@dataclass(slots=True)
class RestoreReport:
    """A restore, as far as it got."""

    job: str
    snapshot: str
    in_cluster: bool
    incarnation: int = 0
    trees: list[dict[str, Any]] = field(default_factory=list)
    """In a cluster: each tree's old and new node and addresses."""
    node_facts: dict[str, Facts] = field(default_factory=dict)
    phase_ends: dict[str, float] = field(default_factory=dict)
    phase_durations: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    start_findings: list[dict[str, Any]] = field(default_factory=list)
    """About its new place, as its record keeps them."""

    @property
    def log_begin(self) -> int | None:
        """Offset of this incarnation's output in the job's log; None where each tree has a log."""
        return None if self.in_cluster else sum(facts["log_begin"] for facts in self.node_facts.values())

    def to_json(self) -> dict[str, Any]:
        common = {
            "job": self.job,
            "snapshot": self.snapshot,
            "incarnation": self.incarnation,
            "phase_durations": self.phase_durations,
            "poured_bytes": sum(facts.get("poured_bytes", 0) for facts in self.node_facts.values()),
            "findings": _of_all(self.node_facts, "findings"),
            "start_findings": self.start_findings,
            "files": _of_all(self.node_facts, "files"),
            "notes": self.notes,
        }
        if self.in_cluster:
            return common | {
                "trees": self.trees,
                "node_facts": self.node_facts,
                "phase_seconds": self.phase_ends,
            }
        facts = next(iter(self.node_facts.values()), {})
        seconds = dict(self.phase_durations) if self.incarnation else {}  # a plan has none
        seconds.pop(Phase.COMPLETE, None)  # mostly cleaning up, which this field never counted
        unknown: Facts = {"pid": 0, "log": "", "owner": None, "uids": []}
        return (
            common | {key: facts.get(key, none) for key, none in unknown.items()} | {"phase_seconds": seconds}
        )
