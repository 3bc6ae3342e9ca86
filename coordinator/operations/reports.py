"""The results of takes and restores.

Each result's JSON has fields that are always there, and others that depend on whether the job is on one
machine or in a cluster (docs/reference/json.md). `TakeReport` and `RestoreReport` belong to the Python API,
so their `to_json` keeps its released return type.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypedDict

from cw_snapshot.coordinator.node.phases.refusals import remaining_refusals
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages.records import FindingJson
from cw_snapshot.coordinator.protocol.messages.restore import RestoredTree
from cw_snapshot.coordinator.protocol.messages.take import PredictionJson, TakenTree, TreeReportJson
from cw_snapshot.coordinator.records.operation_types import FileForecastJson
from cw_snapshot.snapshot.findings import Finding, Severity

if TYPE_CHECKING:
    from cw_snapshot.coordinator.node.phases.take_report import TreeTakeReport
    from cw_snapshot.coordinator.protocol.messages.migration import PlacedTreeJson
    from cw_snapshot.coordinator.records.operation_types import RestoreReportJson, TakeReportJson


class ClusterTakePlanJson(TypedDict):
    job: str
    nodes: dict[str, TreeReportJson]
    pause_seconds: float
    durable_seconds: float


@dataclass(slots=True)
class TakePlan:
    """The result of `take --plan`: each tree's preflight findings, and the predicted pause and size of its
    take.
    """

    job: str
    nodes: dict[str, TreeReportJson] = field(default_factory=dict)
    """Each tree's plan, in the JSON form that `take --plan` prints on one machine. The key is the node, with
    the tree's number if a node has several.
    """
    local: TreeTakeReport | None = None
    """The detailed predictions for the job's only tree, if the dry run ran in this process; None for a job on
    a cluster.
    """

    @property
    def pause_seconds(self) -> float:
        """The job's predicted pause: the longest of any tree, because all trees stay paused until the slowest
        has made its shadows.
        """
        return max(float(predicted["pause_seconds"]) for predicted in self._predictions)

    @property
    def durable_seconds(self) -> float:
        return max(float(predicted["durable_seconds"]) for predicted in self._predictions)

    @property
    def most_read_bytes(self) -> int:
        """The bytes that the take of the largest tree would read."""
        return max(predicted["read_bytes"] for predicted in self._predictions)

    @property
    def _predictions(self) -> list[PredictionJson]:
        return [node["predicted"] for node in self.nodes.values() if node["predicted"]]

    def findings(self, participant: str) -> list[Finding]:
        return [Finding.from_json(finding) for finding in self.nodes[participant]["findings"]]

    def refused(self, *, force: bool) -> bool:
        """Return whether the take would be refused."""
        return any(remaining_refusals(self.findings(participant), force=force) for participant in self.nodes)

    def to_json(self) -> TreeReportJson | ClusterTakePlanJson:
        if self.local:
            return self.local.to_json()
        return {
            "job": self.job,
            "nodes": self.nodes,
            "pause_seconds": self.pause_seconds,
            "durable_seconds": self.durable_seconds,
        }


@dataclass(slots=True)
class TakeReport:
    """The result of a take of a whole job: its snapshot id, timings and findings. If the take failed, what it
    did not get to measure keeps its default value.
    """

    job: str
    snapshot: str = ""
    nodes: list[str] = field(default_factory=list)
    pause_seconds: float | None = None
    """The longest pause of any tree; None with `--stop`."""
    paused_at: float | None = None
    """When the participants were told to stop, in seconds since the epoch."""
    node_times: dict[str, dict[str, float]] = field(default_factory=dict)
    """Maps each participant to the times of the events in its pause: by event name, the seconds since its
    tree was stopped.
    """
    node_facts: dict[str, TakenTree] = field(default_factory=dict)
    phase_ends: dict[str, float] = field(default_factory=dict)
    """Maps each phase's name to the seconds from the start of the take's first phase until all participants
    had finished this one.
    """
    phase_durations: dict[str, float] = field(default_factory=dict)
    durable_seconds: float = 0.0
    recoverable_seconds: float | None = None
    """Seconds until the snapshot was in the caches of two nodes; None if it was not cached."""
    caches_keep_saves: bool = False
    """Whether those caches could keep a save, which would then take about as long."""
    awaits_upload: bool = False
    """Whether the snapshot is a save that only the caches have so far. Their agents will make it durable."""
    gpu_kinds: list[str] = field(default_factory=list)
    """The drivers and GPU models that an unchanged job uses."""
    file_forecast: FileForecastJson | None = None
    stopped_job: bool = False
    retries: list[dict[str, str]] = field(default_factory=list)
    """The error `code` and `message` of each earlier attempt at this take that failed and was repeated."""
    notes: list[str] = field(default_factory=list)
    local: TreeTakeReport | None = None
    """The detailed report of the job's only tree, if the take ran in this process; None for a job on a
    cluster.
    """

    @property
    def findings(self) -> list[Finding]:
        """The findings of all trees. For a job on a cluster, each finding's `evidence` text names the node
        that it comes from.
        """
        if self.local:
            return self.local.findings
        return [
            Finding.from_json(finding).at(participant)
            for participant, facts in self.node_facts.items()
            for finding in facts["findings"]
        ]

    @property
    def processes(self) -> int:
        return sum(facts["processes"] for facts in self.node_facts.values())

    @property
    def communicators(self) -> str | None:
        """Whether NCCL's communicators were `kept` or `recreated`. All trees do the same. None if the job has
        none.
        """
        for facts in self.node_facts.values():
            if facts.get("communicators"):
                return facts["communicators"]
        return None

    @property
    def pages(self) -> dict[str, int]:
        """How many bytes and chunks the take read, found to be zero or duplicate, and stored, summed over all
        trees. The keys are the fields of `WriteStats`.
        """
        stats: list[Mapping[str, Any]] = [facts["stats"] for facts in self.node_facts.values()]
        if not stats:
            return {}
        return {key: sum(tree_stats[key] for tree_stats in stats) for key in stats[0]}

    def add_finding(self, finding: Finding) -> None:
        """Add a finding about the whole job. In a cluster it is listed with the first tree."""
        if self.local:
            self.local.findings.append(finding)
        else:
            next(iter(self.node_facts.values()))["findings"].append(finding.to_json())

    def warn(self, code: str, text: str) -> None:
        """Add a warning: to the findings for a job on this machine, and to the notes for a job in a
        cluster.
        """
        if self.local:
            self.local.findings.append(Finding(code, Severity.WARNING, text))
        else:
            self.notes.append(text)

    def to_json(self) -> dict[str, Any]:
        common: TakeReportJson = {
            "job": self.job,
            "snapshot": self.snapshot,
            "retries": self.retries,
            "notes": self.notes,
            "phase_durations": self.phase_durations,
        }
        if self.caches_keep_saves:
            common["caches_keep_saves"] = True
        if self.gpu_kinds:
            common["gpu_kinds"] = self.gpu_kinds
        if self.file_forecast:
            common["file_forecast"] = self.file_forecast
        if self.local:
            if self.recoverable_seconds:
                common["recoverable_seconds"] = self.recoverable_seconds
            return {**self.local.to_json(), **common}
        of_cluster: TakeReportJson = {
            "pause_seconds": self.pause_seconds,
            "durable_seconds": self.durable_seconds,
            "recoverable_seconds": self.recoverable_seconds,
            "findings": [finding.to_json() for finding in self.findings],
            "processes": self.processes,
            "pages": self.pages,
            "stopped_job": self.stopped_job,
            "communicators": self.communicators,
            "nodes": self.nodes,
            "node_times": self.node_times,
            "node_facts": self.node_facts,
            "phase_seconds": self.phase_ends,
        }
        return {**common, **of_cluster}


@dataclass(slots=True)
class RestoreReport:
    """The result of a restore of a whole job: its new incarnation, nodes and timings. If the restore failed,
    what it did not get to measure keeps its default value.
    """

    job: str
    snapshot: str
    in_cluster: bool
    incarnation: int = 0
    trees: list[PlacedTreeJson] = field(default_factory=list)
    """Empty if the job has kept its addresses on this machine."""
    node_facts: dict[str, RestoredTree] = field(default_factory=dict)
    phase_ends: dict[str, float] = field(default_factory=dict)
    phase_durations: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    start_findings: list[FindingJson] = field(default_factory=list)
    """Findings about what would make later takes fail on the job's new nodes or in its new containers, as
    JSON for the job's record.
    """
    later_entries: list[str] = field(default_factory=list)
    """What the job's user has made in the job's folders after the snapshot, checkpoints first."""
    redone_seconds: float = 0
    """For how long the job had run after the snapshot; too much if the time of its end is unknown."""

    @property
    def log_begin(self) -> int | None:
        """The byte offset in the job's log at which the restored incarnation's output begins; None on a
        cluster, where each tree has its own log.
        """
        return None if self.in_cluster else sum(facts["log_begin"] for facts in self.node_facts.values())

    def to_json(self) -> dict[str, Any]:
        return dict(restore_json(self))


def restore_json(report: RestoreReport) -> RestoreReportJson:
    common: RestoreReportJson = {
        "job": report.job,
        "snapshot": report.snapshot,
        "incarnation": report.incarnation,
        "phase_durations": report.phase_durations,
        "poured_bytes": sum(facts.get("poured_bytes", 0) for facts in report.node_facts.values()),
        "findings": [finding for tree in report.node_facts.values() for finding in tree.get("findings", ())],
        "start_findings": report.start_findings,
        "later_entries": report.later_entries,
        "files": [file for tree in report.node_facts.values() for file in tree.get("files", ())],
        "notes": report.notes,
    }
    if report.in_cluster:
        return common | {
            "trees": report.trees,
            "node_facts": report.node_facts,
            "phase_seconds": report.phase_ends,
        }
    tree = next(iter(report.node_facts.values()), RestoredTree())
    seconds = dict(report.phase_durations) if report.incarnation else {}  # a plan has none
    seconds.pop(Phase.COMPLETE, None)  # `phase_seconds` leaves out this phase, which mostly cleans up
    return common | {
        "pid": tree.get("pid", 0),
        "log": tree.get("log", ""),
        "owner": tree.get("owner"),
        "uids": tree.get("uids", []),
        "phase_seconds": seconds,
    }
