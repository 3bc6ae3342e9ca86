"""Judges the two signs of a sick node that a link between switches may cause: slowness and a NIC's errors.

A migration does not help against such a link, so the fabric probes are asked first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.diagnostics.fabric.monitor import RUNNER_INTERVAL
from cw_snapshot.coordinator.policy.config.model import MigrateConfig
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue, SlowStreak
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.verdict import FabricFault


class NetworkSymptomHistory:
    """The history of slowness and of NIC errors on one job's nodes."""

    def __init__(self, supervisor: JobSupervisor) -> None:
        self._supervisor = supervisor
        self._streak = SlowStreak()
        self._excused_at: dict[tuple[str, str], float] = {}
        """By node and health signal: when a faulty link between switches last explained that signal. Such a
        node is "excused": the job is not migrated away from it.
        """

    def forget_straggler(self) -> None:
        self._supervisor.straggler = None
        self._streak = SlowStreak()

    async def track_straggler(self, job: ClusterJob, rules: MigrateConfig) -> list[HealthIssue]:
        """Update the streak of checks that blame one node. Return an issue once it lasts `rules.slow_for`."""
        supervisor = self._supervisor
        if "slow" not in rules.on:
            supervisor.straggler = None
            return []
        straggler = await supervisor.in_thread(supervisor.checker.straggler, job)
        blamed_node = straggler.node if straggler.kind == "link" else None
        fault = await self._fault_beyond(blamed_node, rules) if blamed_node else None
        if blamed_node and fault:
            self._excuse(blamed_node, "slow", f"the job waits for {straggler.link}", fault, rules)
            supervisor.straggler = straggler
            self._streak = SlowStreak()
        elif straggler.kind != "unknown":
            supervisor.straggler = straggler
            self._streak = self._streak.extended(straggler.node, supervisor.ticks)
        elif self._streak.count == 0 or supervisor.ticks - self._streak.last > rules.window.total_seconds():
            # Checks without a verdict end a streak only once they have gone on for the whole window.
            supervisor.straggler = straggler
            self._streak = SlowStreak()

        node = self._streak.node
        if not node or node not in job.nodes:
            return []
        if supervisor.straggler and self._streak.is_persistent(rules):
            return [HealthIssue(node, "slow", "; ".join(supervisor.straggler.evidence))]
        return []

    async def excuse_fabric_errors(
        self, issues: Sequence[HealthIssue], rules: MigrateConfig
    ) -> list[HealthIssue]:
        """Leave out the errors of NICs that a lossy link between switches explains.

        Errors are counted over `rules.window`, so a node stays excused for that long after the link's repair.
        """
        own_issues = []
        for issue in issues:
            if issue.counts_bad_frames:
                fault = await self._fault_beyond(issue.node, rules)
                if fault and fault.symptom == "loss":
                    self._excuse(issue.node, issue.sign, issue.evidence, fault, rules)
                if self._is_excused(issue.node, issue.sign, rules):
                    continue
            own_issues.append(issue)
        return own_issues

    async def _fault_beyond(self, node: str, rules: MigrateConfig) -> FabricFault | None:
        """Return the fault of a link between switches that explains this node's symptoms, or None."""
        supervisor = self._supervisor
        reading = await supervisor.in_thread(
            supervisor.context.fabric.fresh, min(rules.every, RUNNER_INTERVAL)
        )
        return reading.verdict.fault_beyond(node) if reading.verdict else None

    def _is_excused(self, node: str, sign: str, rules: MigrateConfig) -> bool:
        excused_at = self._excused_at.get((node, sign))
        return excused_at is not None and self._supervisor.ticks - excused_at <= rules.window.total_seconds()

    def _excuse(self, node: str, sign: str, what: str, fault: FabricFault, rules: MigrateConfig) -> None:
        supervisor = self._supervisor
        topic = f"fabric {node} {sign}"
        if not self._is_excused(node, sign, rules):
            supervisor.reset_log_topics(topic)
        self._excused_at[node, sign] = supervisor.ticks
        why = f"the probes find no fault of that node, but a fault on the link {fault.link}: {fault.evidence}"
        supervisor.log_once(topic, f"not migrating from {node} ({sign}): {what}, but {why}", gist=True)
