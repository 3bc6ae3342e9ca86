"""A migration's request, and its report with the predicted pause."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, get_args

from cw_snapshot.coordinator.protocol.messages.migration import GpuPauseFigures
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.host_lists import compress, nodes_text
from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot.findings import Finding

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.migration import MigratedTreeJson
    from cw_snapshot.coordinator.records.operation_types import MigrationReportJson

_FIXED_SECONDS = 0.2
_PROCESS_SECONDS = 0.05
"""The fixed part of a migration's predicted pause, and the part for each process. They are rough estimates
for criu's dump and restore and the phases' round trips, not fitted to measurements.
"""
_Summed = Literal[
    "bytes", "changing_bytes", "ahead_bytes", "changed_bytes", "wire_bytes", "adopted_bytes", "poured_bytes"
]
_Figure = Literal[
    _Summed, "gpu_bytes", "processes", "link_bytes_per_second", "ahead_pause_seconds", "to_gpus_seconds"
]
TREE_FIELDS: tuple[_Figure, ...] = get_args(_Figure)
"""The names of a migrating tree's measurements (`TreeFigures`), in the report's order. They are literals so
that mypy checks their use.
"""
_PARTS = {
    "nccl": "NCCL down and up",
    "gpus": "GPU memory to the host and back",
    "criu": "criu",
    "link": "the link",
}
"""The parts of a predicted pause, with their names for the user."""
_UNCHECKED = (
    "files that the job writes (the migration compares them in the pause), and files that the job opens later"
)
_UNCHECKED_WITH_GPUS = (
    "whether the destination's driver accepts the GPU state; if not, the job goes on where it was",
    "whether NCCL connects from the new nodes; if not, the job is lost, so keep a recent snapshot",
)


@dataclass(frozen=True, slots=True)
class MigrationRequest:
    """The options of `cw-snapshot migrate`."""

    job: str
    sources: Sequence[str]
    destinations: Sequence[str] = ()
    """The node to migrate to for each source node, in the same order; empty until `evacuate` has
    chosen spares.
    """
    interfaces: Sequence[str] = ()
    """The network interfaces over which the source nodes send the pages; empty for all that a source shares
    with its destination, except those for management.
    """
    force: bool = False
    gpu: bool = False
    """The job may use GPUs and NCCL. Without this, a job that does is refused."""
    resets_idle: bool = False
    """Idle connections to processes outside the job may be reset, as the alternative, a restart, would."""

    def check(self, job: ClusterJob) -> None:
        """Check the sources and destinations against the job's nodes.

        :raises UsageError: the nodes don't fit the job.
        """
        nodes = nodes_text(dict.fromkeys(job.nodes))
        foreign_nodes = [node for node in self.sources if node not in job.nodes]
        if foreign_nodes:
            raise UsageError(what=f"job {job.id} runs on {nodes}, not on {nodes_text(foreign_nodes)}")
        if self.destinations and len(self.destinations) != len(self.sources):
            raise UsageError(what="--to needs one node for each node of --from, in the same order")
        # Containers may have networks of their own, so one may move to a node that has another of the job's.
        unfit = self.sources if job.in_containers else job.nodes
        occupied_nodes = [node for node in self.destinations if node in unfit]
        if occupied_nodes:
            raise UsageError(
                what=f"job {job.id} already runs on {nodes_text(occupied_nodes)}; --to needs other nodes"
            )


@dataclass(slots=True)
class MigrationReport:
    """The result of a migration or its dry run, as far as it got."""

    job: str
    operation: str | None = None
    trees: list[MigratedTreeJson] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    pause_seconds: float | None = None
    phase_seconds: Mapping[str, float] = field(default_factory=dict)
    snapshot: str | None = None
    """The snapshot from which the job was restarted, if it could not be migrated live."""
    retries: list[dict[str, str]] = field(default_factory=list)
    """The error that ended each earlier, failed attempt at this migration."""
    gpu_pauses: list[GpuPauseFigures] = field(default_factory=list)
    """With GPUs, what each source predicts."""
    communicators: str | None = None
    """Whether NCCL's communicators were `kept` or `recreated`; None if no node has said so."""

    @property
    def predicted_parts(self) -> dict[str, float]:
        """The seconds of each part of the predicted pause. All trees wait for the slowest in each.

        Trees of one node measure their network rate at the same time, so each one's rate already allows for
        sharing the link.
        """
        trees = [tree for tree in self.trees if "changing_bytes" in tree]
        if not trees:
            return {}
        parts = {}
        if self.gpu_pauses:
            for name in _PARTS:
                parts[name] = max(pause["seconds"].get(name, 0.0) for pause in self.gpu_pauses)
        fixed = _FIXED_SECONDS + _PROCESS_SECONDS * max(tree["processes"] for tree in trees)
        parts["criu"] = max(parts.get("criu", 0.0), fixed)
        parts["link"] = max(tree["changing_bytes"] / tree["link_bytes_per_second"] for tree in trees)
        return {name: round(seconds, 3) for name, seconds in parts.items()}

    @property
    def predicted_parts_text(self) -> str:
        return ", ".join(f"{_PARTS[name]} {seconds:.1f} s" for name, seconds in self.predicted_parts.items())

    @property
    def predicted_pause_seconds(self) -> float | None:
        parts = self.predicted_parts
        return round(sum(parts.values()), 3) if parts else None

    @property
    def unchecked(self) -> list[str]:
        """What nothing before the pause could check or measure."""
        assumed = {name for pause in self.gpu_pauses for name in pause["assumed"]}
        lines = [_UNCHECKED]
        if self.gpu_pauses:
            lines += _UNCHECKED_WITH_GPUS
        for name, text in _PARTS.items():
            if name in assumed:
                lines.append(f"the time for {text} is assumed; a take of the job would measure it")
        return lines

    def _total(self, key: _Summed) -> int | None:
        """Return the sum of one measurement over the trees; None unless every tree has it."""
        if self.trees and all(key in tree for tree in self.trees):
            return sum(tree[key] for tree in self.trees)
        return None

    def to_json(self) -> MigrationReportJson:
        return {
            "job": self.job,
            "operation": self.operation,
            "restarted": self.snapshot is not None,
            "snapshot": self.snapshot,
            "trees": self.trees,
            "predicted_pause_seconds": self.predicted_pause_seconds,
            "predicted_parts_seconds": self.predicted_parts,
            "unchecked": self.unchecked,
            "pause_seconds": self.pause_seconds,
            "communicators": self.communicators,
            "bytes": self._total("bytes"),
            "changing_bytes": self._total("changing_bytes"),
            "ahead_bytes": self._total("ahead_bytes"),
            "changed_bytes": self._total("changed_bytes"),
            "wire_bytes": self._total("wire_bytes"),
            "adopted_bytes": self._total("adopted_bytes"),
            "poured_bytes": self._total("poured_bytes"),
            "phase_seconds": dict(self.phase_seconds),
            "findings": [finding.to_json() for finding in self.findings],
            "retries": self.retries,
            "notes": self.notes,
        }


def merge_notes(notes: Iterable[tuple[str, str]]) -> list[str]:
    """Return one line for each different note, since all nodes of a large job may have the same.

    :param notes: pairs of a participant's name and a note.
    """
    senders: dict[str, list[str]] = {}
    for participant, note in notes:
        senders.setdefault(note, []).append(participant)
    return [f"{compress(participants)}: {note}" for note, participants in senders.items()]
