"""The report of a recovery, and the measurement of the time and steps that the node's death has cost."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.lead.reports import RestoreReport
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.recovery import step_numbers
from cw_snapshot.coordinator.recovery.failure_detector import NodeLossReport
from cw_snapshot.storage.format.commit import Commit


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
    trees: list[dict[str, Any]] = field(default_factory=list)
    redone_seconds: float | None = None
    redone_steps: int | None = None
    death_timed_by: str | None = None
    death_to_running_seconds: float | None = None
    death_to_first_step_seconds: float | None = None
    phase_seconds: dict[str, float] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


class RecoveryTimer:
    """Measures a recovery's phases, and the time and training steps that the job lost, for the report.
    Without better evidence, the node is taken to have died when this timer was created.

    :param pattern: finds training step numbers in the job's log.
    """

    def __init__(self, report: RecoverReport, cluster: Cluster, pattern: re.Pattern[str]) -> None:
        self.report = report
        self._cluster, self._pattern = cluster, pattern
        self._died = self._lapped = time.time()
        self._last: step_numbers.LastStep | None = None

    def lap(self, phase: str) -> None:
        """Record the duration of the phase that has just ended."""
        before, self._lapped = self._lapped, time.time()
        self.report.phase_seconds[phase] = round(self._lapped - before, 3)

    def time_death(self, found: NodeLossReport) -> None:
        """Estimate when the node died. Call this before the surviving trees are killed, since their logs are
        evidence.
        """
        job, report = found.loss.job, self.report
        survivors = {tree: node for tree, node in enumerate(job.nodes) if node in found.survey.awake}
        self._last = last = step_numbers.last_step(job.id, survivors, self._cluster, self._pattern)
        silent_for = found.lease.silent_for if found.lease else {}
        heard = [seconds for tree, seconds in silent_for.items() if tree in found.loss.trees]
        quiet = [
            s.quiet_for
            for s in found.survey.seen
            if last and (s.tree, s.node) == (last.tree, job.nodes[last.tree])
        ]
        if heard:
            self._died, report.death_timed_by = found.at - max(heard), "lease"
        elif quiet and quiet[0] is not None:
            self._died, report.death_timed_by = min(self._died, found.survey.at - quiet[0]), "log"
        else:
            report.death_timed_by = "command"

    def time_redone(self, job: ClusterJob, commit: Commit) -> None:
        """Put into the recovery's report how many seconds of work the job must repeat: from the pause in
        which the restored snapshot was made to the node's death.

        Snapshots of older releases don't record when their pause was, so the end of their upload is used.
        """
        if commit.snapshot == job.restored_from:
            kept_until = datetime.fromisoformat(job.started).timestamp()
        else:
            kept_until = summary_of(commit).get("take", {}).get("paused_at") or commit.created.timestamp()
        self.report.redone_seconds = round(max(0.0, self._died - kept_until), 1)

    def time_running(self) -> None:
        self.lap("restore")
        self.report.death_to_running_seconds = round(time.time() - self._died, 3)

    def await_first_step(self, restored: RestoreReport) -> None:
        if (last := self._last) is None:
            return
        first = step_numbers.first_step(
            self.report.job,
            last.tree,
            node=self.report.trees[last.tree]["to"],
            offset=list(restored.node_facts.values())[last.tree]["log_begin"],
            cluster=self._cluster,
            pattern=self._pattern,
            limit=deadlines.FIRST_STEP,
        )
        if first is not None:
            self.report.redone_steps = max(0, last.number - first + 1)
            self.report.death_to_first_step_seconds = round(time.time() - self._died, 3)
