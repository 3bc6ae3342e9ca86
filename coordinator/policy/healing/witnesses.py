"""Gives a job its lease, and watches the lease's witnesses.

The job may run only while a majority of the witnesses renews its lease. So the runner warns when the death of
one more witness would end the job.

To "arm" a lease is to give it to a running job. `job.lease` is its term in seconds, or 0 without one. The
"margin" is how many more witnesses may die; it is negative once the majority is lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.healing.outages import STORE_FAULTS
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor, blocker_from_error
from cw_snapshot.coordinator.policy.healing.witness_checks import BatchedWitnessCheck
from cw_snapshot.coordinator.policy.messages import EventDetails
from cw_snapshot.coordinator.protocol.lease_rules import remaining
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.witness_health import WitnessHealth

_TOPIC = "witnesses"
_INTERVAL = 5.0
"""Seconds between two checks of one list of witnesses, however many jobs have it; less for a short lease."""
_NOTICED_WITHIN = 30.0
"""Seconds within which the runner notices that a lease has ended a job."""
_RETRY_INTERVAL = 5.0


def _interval(job: ClusterJob) -> float:
    return min(_INTERVAL, job.lease / 3)


class WitnessWatch:
    """Keeps a job's lease with all its witnesses, and warns when `witness_margin` is used up."""

    def __init__(self, supervisor: JobSupervisor) -> None:
        self._supervisor = supervisor
        self._job: ClusterJob | None = None
        self._next_arm_at = 0.0
        self._old_lease_ends_at = 0.0
        self._next_send_at = 0.0
        self._warned = False
        self._lost_majority: tuple[int, float, WitnessHealth] | None = None
        """The incarnation whose witnesses were last seen without a majority, when, and their state."""

    async def poll(self, job: ClusterJob | None) -> None:
        """Check the witnesses, and give the job the lease that its policy asks for."""
        if job != self._job:
            self._job = job
            self._next_arm_at = 0.0
            self._old_lease_ends_at = 0.0
        supervisor = self._supervisor
        if job is None or not job.lease:
            supervisor.witness_margin = None
        elif supervisor.whole or supervisor.lost:
            health = await self._check(job)
            if health and supervisor.whole:
                self._report(job, health)
            if health and health.without_lease:
                await self._send_missed_lease(job)
        if job:
            await self._arm(job)

    async def _arm(self, job: ClusterJob) -> None:
        supervisor = self._supervisor
        rules = supervisor.rules.recover
        if not (rules and rules.lease):
            return
        if not supervisor.whole or supervisor.ticks < self._next_arm_at:
            return
        self._next_arm_at = supervisor.ticks + _RETRY_INTERVAL
        try:
            if not job.lease:
                # This raises if another runner leads by now.
                await supervisor.in_thread(supervisor.context.state_store.documents.confirm)
                await supervisor.in_thread(supervisor.checker.arm_lease, job, rules.lease)
                if supervisor.listed_record:  # or the new lease goes unwatched until the record is next read
                    supervisor.listed_record = await supervisor.in_thread(supervisor.checker.find_job, job.id)
        except CwError as error:
            if error.code == "lease-held":
                is_transient = self._track_old_lease(rules.lease.total_seconds())
            else:
                is_transient = error.code in ("busy", *STORE_FAULTS)
            if not is_transient:
                supervisor.alert(
                    "lease", "its lease can't be armed", blocker_from_error(error), error.evidence
                )
        else:
            supervisor.log_once("lease", "its lease is armed")
            supervisor.clear_obstacles("lease")

    def _track_old_lease(self, term: float) -> bool:
        """Note when the job's earlier lease must end, and return whether that time is still ahead.

        A witness that has restarted counts that lease as alive for one more term.
        """
        now = self._supervisor.ticks
        if not self._old_lease_ends_at:
            self._old_lease_ends_at = now + remaining(term, 0)
        return now < self._old_lease_ends_at

    async def _send_missed_lease(self, job: ClusterJob) -> None:
        """Send the lease to the witnesses that lack it, whoever has given it to the job."""
        supervisor = self._supervisor
        if supervisor.ticks < self._next_send_at:
            return
        self._next_send_at = supervisor.ticks + _interval(job)
        with dropping(CwError):  # no majority answers; `_report` warns of that
            admitted = await supervisor.in_thread(supervisor.checker.send_missed_lease, job)
            if admitted:
                supervisor.log(
                    f"its lease was sent to the witnesses that had missed it: {', '.join(admitted)}"
                )

    def _report(self, job: ClusterJob, health: WitnessHealth) -> None:
        supervisor = self._supervisor
        warning = health.warning([job.id])
        if warning:
            self._warned = True
            code = "no-majority" if health.margin < 0 else "last-witnesses"
            is_new = supervisor.log_once(_TOPIC, f"warning: {warning}", gist=code)
            if is_new:
                fields: EventDetails = {"code": code, "message": warning, "evidence": list(health.failing)}
                supervisor.events.put_nowait(("warning", "lease", fields))
        elif self._warned:
            self._warned = False
            supervisor.log_once(
                _TOPIC, "enough witnesses renew it again: its lease would survive the death of a witness"
            )

    async def _check(self, job: ClusterJob) -> WitnessHealth | None:
        supervisor = self._supervisor
        check = supervisor.context.witness_checks.setdefault(tuple(job.witnesses), BatchedWitnessCheck())
        health = await check.health(
            job,
            lambda jobs: supervisor.in_thread(supervisor.checker.witness_health, jobs),
            whole=supervisor.whole,
            now=supervisor.ticks,
            max_age=_interval(job),
        )
        if health:
            supervisor.witness_margin = health.margin
            if health.margin < 0:
                self._lost_majority = job.incarnation, supervisor.ticks, health
        return health

    async def explain(self, job: ClusterJob, lost: Sequence[str]) -> dict[str, str]:
        """Return the cause for each of a job's `lost` nodes that is well, and has lost its tree only because
        the witnesses were away.
        """
        supervisor = self._supervisor
        if self._lost_majority is None:
            return {}
        incarnation, seen_at, health = self._lost_majority
        if incarnation != job.incarnation or supervisor.ticks - seen_at > job.lease + _NOTICED_WITHIN:
            return {}
        silent = await supervisor.in_thread(supervisor.checker.silent_nodes, job)
        why = f"its lease ran out, through no fault of its own nodes: {health}"
        return {node: why for node in lost if node not in silent}
