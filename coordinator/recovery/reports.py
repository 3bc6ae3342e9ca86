"""The report of a recovery, and the measurement of the time and steps that the node's death has cost.

    snapshot's pause --(1)--> death --(2)--> restored job runs --(3)--> its first step

Span 1 is the work that is *redone*. Span 2 is `death_to_running_seconds`, and 2 and 3 together are
`death_to_first_step_seconds`. Nobody sees the death itself, so its time is an estimate.

A job with `--same-step` skips most steps of span 1 in a *replay* (same_step.py). If that is given up, the
recovery makes another *try* with a new report, which keeps the first try's time of death.
"""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import NotRequired, TypedDict, cast

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.operations.reports import RestoreReport
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.operation_types import OperationResultJson
from cw_snapshot.coordinator.recovery import step_numbers
from cw_snapshot.coordinator.recovery.failure_detector import NodeLossReport
from cw_snapshot.coordinator.recovery.same_step import SameStepReport
from cw_snapshot.storage.format.commit import Commit

RecoveredTree = TypedDict(
    "RecoveredTree", {"tree": int, "from": str, "to": str, "source_bytes": NotRequired[dict[str, int] | None]}
)


@dataclass(slots=True)
class RecoverReport:
    """What `cw-snapshot recover` did or plans to do, and how much time and work the job lost.
    docs/reference/json.md lists the fields.
    """

    job: str
    recovered: bool = False
    lost_nodes: list[str] = field(default_factory=list)
    proofs: dict[str, str] = field(default_factory=dict)
    snapshot: str | None = None
    level: str | None = None
    incarnation: int | None = None
    trees: list[RecoveredTree] = field(default_factory=list)
    redone_seconds: float | None = None
    redone_steps: int | None = None
    death_timed_by: str | None = None
    death_to_running_seconds: float | None = None
    death_to_first_step_seconds: float | None = None
    phase_seconds: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    operation: str | None = None
    causes: dict[str, str] = field(default_factory=dict)
    state: str | None = None
    exit_codes: dict[str, int] = field(default_factory=dict)
    same_step: SameStepReport | None = None
    since_snapshot_seconds: float | None = None

    def to_json(self) -> OperationResultJson:
        return cast(OperationResultJson, asdict(self))

    def add_earlier_try(self, earlier: RecoverReport) -> None:
        """Add the nodes that were replaced before a replay was given up."""
        self.lost_nodes = list(dict.fromkeys([*earlier.lost_nodes, *self.lost_nodes]))
        self.proofs = earlier.proofs | self.proofs
        self.notes = earlier.notes + self.notes
        # `unfinished` only says that an earlier restore did not finish on a node, so it hides no real cause.
        self.causes = earlier.causes | {node: why for node, why in self.causes.items() if why != "unfinished"}
        for tree, earlier_tree in zip(self.trees, earlier.trees, strict=False):
            tree["from"] = earlier_tree["from"]


def _last_output_time(loss_report: NodeLossReport, tree: int) -> float | None:
    """Return when a surviving tree last wrote to its log; None if its node has not said."""
    node = loss_report.job.nodes[tree]
    for record in loss_report.survey.seen:
        if record.tree == tree and record.node == node:
            return None if record.quiet_for is None else loss_report.survey.at - record.quiet_for
    return None


class RecoveryTimer:
    """Measures a recovery's phases, and the time and training steps that the job lost, for the report.
    Without better evidence, the node is taken to have died when this timer was created.

    :param pattern: finds training step numbers in the job's log.
    """

    def __init__(self, report: RecoverReport, cluster: Cluster, pattern: re.Pattern[str]) -> None:
        self.report = report
        self._cluster = cluster
        self._pattern = pattern
        self._phase_began_at = runtime.time()
        self._died_at = self._phase_began_at
        self._last_step: step_numbers.LastStep | None = None
        self._worked_until = 0.0
        """When a surviving tree is known to have made a step, which may be long after the death."""
        self._last_output_at: float | None = None
        """When the survivor that logs the steps last wrote anything to its log."""
        self._is_retry = False

    def keep_death(self, earlier: RecoverReport) -> None:
        """Keep the figures of a try whose replay was given up. The log now ends with that replay's steps."""
        self._is_retry = True
        self.report.since_snapshot_seconds = earlier.since_snapshot_seconds
        self.report.death_timed_by = earlier.death_timed_by
        self.report.redone_seconds = earlier.redone_seconds

    def lap(self, phase: str) -> None:
        """Record the duration of the phase that has just ended."""
        began_at = self._phase_began_at
        self._phase_began_at = runtime.time()
        self.report.phase_seconds[phase] = round(self._phase_began_at - began_at, 3)

    def time_death(self, loss_report: NodeLossReport) -> None:
        """Estimate when the node died. Call this before the surviving trees are killed, since their logs are
        evidence.
        """
        if self._is_retry:
            return
        job = loss_report.job
        report = self.report
        survivors = {tree: node for tree, node in enumerate(job.nodes) if node in loss_report.survey.awake}
        last_step = step_numbers.last_step(job.id, survivors, self._cluster, self._pattern)
        self._last_step = last_step
        output_at = _last_output_time(loss_report, last_step.tree) if last_step else None
        self._last_output_at = output_at
        last_output_is_step = last_step is not None and last_step.ends_log
        if output_at and last_output_is_step:
            self._worked_until = output_at

        # The best evidence is when a lost tree last renewed the lease. Next is when a survivor's log stopped.
        silent_for = loss_report.lease.silent_for if loss_report.lease else {}
        silences = [seconds for tree, seconds in silent_for.items() if tree in loss_report.loss.lost]
        if silences:
            self._died_at = loss_report.at - max(silences)
            report.death_timed_by = "lease"
        elif output_at and output_at < self._died_at:
            self._died_at = output_at
            report.death_timed_by = "log"
        else:
            report.death_timed_by = "command"

    def time_stop(self, job: ClusterJob, killed_at: float) -> None:
        """Count the steps that the survivors have made since :meth:`time_death`. Trees that don't wait for
        each other go on until they are killed.
        """
        earlier_step = self._last_step
        if earlier_step is not None and not self._is_retry:
            survivor = {earlier_step.tree: job.nodes[earlier_step.tree]}
            last_step = step_numbers.last_step(job.id, survivor, self._cluster, self._pattern)
            if last_step and last_step.number != earlier_step.number:
                self._last_step = last_step
                self._worked_until = killed_at

    def time_redone(self, job: ClusterJob, commit: Commit) -> None:
        """Put into the recovery's report how many seconds of work the job must repeat: from the pause in
        which the restored snapshot was made to the node's death, or to a survivor's last step if later.

        Snapshots of older releases don't record when their pause was, so the end of their upload is used.
        """
        if self._is_retry:
            return
        paused_at = summary_of(commit).get("take", {}).get("paused_at") or commit.created.timestamp()
        # The death can't precede that pause, although the lease's last renewal may.
        self._died_at = min(max(self._died_at, paused_at), runtime.time())
        last_restore_finished = "unfinished" not in self.report.causes.values()
        if commit.snapshot == job.restored_from and last_restore_finished:
            # The job did no work between the snapshot and its last restore from it.
            redone_from = datetime.fromisoformat(job.started).timestamp()
        else:
            redone_from = paused_at
        redone_until = max(self._died_at, self._worked_until)
        # If these estimates leave no lost work at all, the survivor's last output is used.
        if redone_until <= redone_from and self._last_output_at:
            redone_until = self._last_output_at
        self.report.since_snapshot_seconds = round(max(0.0, redone_until - redone_from), 1)
        self.report.redone_seconds = self.report.since_snapshot_seconds

    def time_running(self) -> None:
        self.lap("restore")
        self.report.death_to_running_seconds = round(runtime.time() - self._died_at, 3)

    def time_replay(self, replay: SameStepReport, installed_at: float) -> None:
        """Count only the computed steps as done again. The log can't tell: skipped steps print too."""
        self.lap("replay")
        report = self.report
        redone_steps = replay.computed_steps + (replay.steps_lost or 0)
        redone_fraction = redone_steps / (redone_steps + replay.skipped_steps)
        report.redone_steps = redone_steps
        report.redone_seconds = round((report.redone_seconds or 0) * redone_fraction, 1)
        report.death_to_first_step_seconds = round(installed_at - self._died_at, 3)

    def await_first_step(self, restored: RestoreReport) -> None:
        """Wait for the first step in the restored job's log, and report its time and the steps redone."""
        last_step = self._last_step
        if last_step is None:
            return
        first_step_number = step_numbers.first_step(
            self.report.job,
            last_step.tree,
            node=self.report.trees[last_step.tree]["to"],
            offset=list(restored.node_facts.values())[last_step.tree]["log_begin"],
            cluster=self._cluster,
            pattern=self._pattern,
            limit=deadlines.FIRST_STEP,
        )
        if first_step_number is not None:
            self.report.redone_steps = max(0, last_step.number - first_step_number + 1)
            self.report.death_to_first_step_seconds = round(runtime.time() - self._died_at, 3)
