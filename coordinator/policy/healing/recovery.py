"""Automatic recovery (`on_node_loss: recover`): watches one job's nodes, and runs `recover` when it loses
any.

`recovery.failure_detector`, in that command, decides whether a node is really dead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.policy.config.model import RecoverConfig
from cw_snapshot.coordinator.policy.healing import decisions
from cw_snapshot.coordinator.policy.healing.decisions import Blocker
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor, blocker_from_error
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import CwError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.policy.healing.health_checker import Liveness

_REASON = "node loss"
_NO_SPARE = ("no-spare", "no-spares", "slurm-refused", "node-out-of-service")
_TRANSIENT_REFUSALS = (
    *_NO_SPARE,
    "death-unproven",
    "nothing-to-recover-from",
    "no-majority",
    "store",
    "store-unreachable",
    "repository-not-found",
)
"""Error codes of `recover` that leave the job untouched and may pass with time. They don't use up a try."""
_REARM_INTERVAL = 60.0
"""Seconds after which a lease is armed again, to inform witnesses that were unreachable."""
_PROOF_TIMEOUT = 30.0
"""For how many seconds beyond the lease term a node's death may stay unproven before an alert is sent."""
_SENSOR_TIMEOUT = 60.0
"""How many seconds a failed job waits for GPUs that can't be read. A driver that hangs counts as a fault
sooner.
"""
_RETRY_INTERVAL = 5.0
_SLOW_INTERVAL = 60.0


class AutoRecovery:
    """The loops that recover one job after a node loss and keep its lease armed."""

    def __init__(self, case: JobSupervisor) -> None:
        self._case = case
        self._job: ClusterJob | None = None
        self._lively_at = self._look_at = self._arm_at = self._check_at = 0.0
        self._faults: list[HealthIssue] = []
        """Fatal GPU faults, because of which their nodes count as lost although they answer."""
        self._unread_since: float | None = None
        self._ran = False

    def _watches(self, job: ClusterJob) -> bool:
        return self._case.chart.watched == job.incarnation or self._case.chart.unfinished

    async def poll(self) -> None:
        """Poll the job, and recover it if it has lost nodes. Also updates `JobSupervisor.whole` for
        migrations.
        """
        case, rules = self._case, self._case.rules.recover
        job = case.examiner.find_job(case.job)
        if job != self._job:
            self._job, self._lively_at, self._look_at, self._arm_at = job, case.ticks, 0.0, 0.0
            self._unread_since = None
            case.nodes = job.nodes if job else ()
        if job is None or case.ticks < self._look_at:
            return
        async with nullcontext() if case.whole or self._watches(job) else case.shared.unhurried:
            pulse = await case.in_thread(case.examiner.liveness, job)
        case.whole, self._faults, watched = pulse.whole, [], self._watches(job)
        if watched and rules and rules.failed_gpus and (pulse.failed or (pulse.lost and job.leaving)):
            pulse = await self._with_failed_gpus(job, pulse)
        now = case.ticks
        case.lost = pulse.lost if watched else ()
        if case.chart.moving and not case.acting:
            rules = await self._rules_after_migration(job, pulse)
        self._schedule_next_poll(job, pulse, now, watched=watched, recovers=rules is not None)
        if rules is None or pulse.ended:
            case.save_state(replace(case.chart, watched=None, recovering=False))
        elif pulse.whole:
            self._on_all_running(job, rules, now)
        elif pulse.lost and case.open:
            await self._on_nodes_lost(job, pulse.lost, rules)
        if pulse.whole and now >= self._check_at:
            self._check_at = now + _SLOW_INTERVAL
            await case.check_spares(job)

    def _schedule_next_poll(
        self, job: ClusterJob, pulse: Liveness, now: float, *, watched: bool, recovers: bool
    ) -> None:
        """Set the time of the next poll. The longer a job has been down, the less often it is polled."""
        if pulse.whole or (watched and not pulse.lost):
            self._lively_at, self._ran = now, True
        elif pulse.ended and not (self._ran and now - self._lively_at < decisions.HOUR):
            self._case.shared.over[job.id] = job  # until then, metrics show a GPU's fault that ended it
        self._look_at = now + (
            min((now - self._lively_at) / 10, _SLOW_INTERVAL) if recovers else _RETRY_INTERVAL
        )

    def _on_all_running(self, job: ClusterJob, rules: RecoverConfig, now: float) -> None:
        case = self._case
        if case.chart.recovering:  # by hand, or by the command of a runner that was killed
            case.note_healed(job)
        case.save_state(decisions.note_all_running(case.chart, job.incarnation, rules, now))
        case.log_once("state", f"watching {', '.join(dict.fromkeys(job.nodes))} for a node loss")
        case.reset_log_topics("try", _REASON)

    async def _with_failed_gpus(self, job: ClusterJob, pulse: Liveness) -> Liveness:
        """Add the nodes with a failed GPU to the lost ones.

        Call it only for a job that has failed, or that a recovery attempt has ended: a GPU that fails under a
        running job may not be that job's, and an unreachable node may still come back.
        """
        case, sensors = self._case, self._case.rules.migrate
        assert sensors is not None, "the policy file was checked"
        # After a failed try, the broken nodes are among the lost.
        nodes = [node for node in dict.fromkeys(job.nodes) if node not in pulse.lost or node in job.leaving]
        gpus = sensors.model_copy(update={"on": ["gpu"]})
        found = await case.in_thread(partial(case.examiner.check_health, failed=True), job, nodes, gpus)
        self._faults = [symptom for symptom in found.symptoms if symptom.fatal]
        if lost := list(dict.fromkeys([*pulse.lost, *(fault.node for fault in self._faults)])):
            return replace(pulse, ended=False, lost=lost)
        self._unread_since = self._unread_since or case.ticks
        return replace(pulse, ended=not found.unknown or case.ticks - self._unread_since > _SENSOR_TIMEOUT)

    async def _rules_after_migration(self, job: ClusterJob, pulse: Liveness) -> RecoverConfig | None:
        """Return the recovery rules that apply after a migration attempt.

        A job that our own restart has left down is recovered, even if its policy does not ask for recovery.
        """
        case, rules = self._case, self._case.rules.recover
        if pulse.lost and (rules or job.leaving or not await case.in_thread(case.examiner.silent_nodes, job)):
            return rules or RecoverConfig()
        # The command of a runner that was killed may still be at work.
        if (pulse.lost or pulse.whole or pulse.ended) and not case.examiner.is_locked(job.id):
            case.save_state(replace(case.chart, moving=False, tries=case.chart.tries if rules else 0))
        return rules

    async def arm_lease(self) -> None:
        """Arm the job's lease if that is due. This has its own loop, because a dead witness makes it slow."""
        case, job, rules = self._case, self._job, self._case.rules.recover
        if not (job and rules and rules.lease and case.whole) or case.ticks < self._arm_at:
            return
        self._arm_at = case.ticks + _REARM_INTERVAL
        try:
            await case.in_thread(case.examiner.arm_lease, job, rules.lease)
        except CwError as error:
            self._arm_at = case.ticks + _RETRY_INTERVAL
            if error.code != "busy":
                case.alert("lease", "its lease can't be armed", blocker_from_error(error), error.evidence)
        else:
            case.log_once("lease", "its lease is armed")

    @property
    def _broken(self) -> list[str]:
        return list(dict.fromkeys(fault.node for fault in self._faults))

    def _broken_option(self) -> list[str]:
        return ["--broken", ",".join(self._broken)] if self._faults else []

    async def _on_nodes_lost(self, job: ClusterJob, lost: Sequence[str], rules: RecoverConfig) -> None:
        case = self._case
        gone = [node for node in lost if node not in self._broken]
        evidence = [f"{node} does not answer, or has lost its part of the job" for node in gone]
        evidence += map(str, self._faults)
        case.log_once("state", f"lost nodes: {'; '.join(evidence)}")
        hold = decisions.recovery_blocker(case.chart, job.incarnation, rules, case.ticks)
        if hold is None:
            case.save_state(decisions.refresh_watch(case.chart, case.ticks))
            if case.ticks >= decisions.retry_at(case.chart):
                hold = await self._recover(job, evidence, rules)
        else:
            by_hand = " ".join(["cw-snapshot recover", job.id, *self._broken_option()])
            hold = replace(hold, message=f"{hold.message}; `{by_hand}` does it by hand")
        if hold is None:
            return
        self._look_at = max(self._look_at, case.ticks + _RETRY_INTERVAL)
        if case.lost:
            case.alert(_REASON, "not recovered", hold, evidence)
        else:  # an old job is no reason to wake anybody
            case.log_once(_REASON, f"not recovered ({hold.code}): {hold.message}")

    async def _recover(
        self, job: ClusterJob, evidence: Sequence[str], rules: RecoverConfig
    ) -> Blocker | None:
        case = self._case
        spares, too_few = await case.choose_spares(job, len(case.lost))
        with case.reserve(spares):
            # A node that has rebooted needs no spare.
            if len(spares) < len(case.lost):
                silent = await case.in_thread(case.examiner.silent_nodes, job)
                if len(spares) < len({*silent, *self._broken}):
                    return too_few
            words = [
                "recover",
                job.id,
                "--json",
                "--wait",
                f"{job.lease + _PROOF_TIMEOUT:f}",
                *self._broken_option(),
            ]
            if self._faults and case.rules.migrate and case.rules.migrate.drain_source:
                words += ["--drain", str(self._faults[0])]
            words += ["--to", ",".join(spares)] if spares else []
            words += ["--files", rules.files] if rules.files else []
            before, waited = case.chart, case.ticks - self._lively_at
            case.save_state(decisions.begin_recovery(before, case.ticks))
            case.log_once("try", f"recovering, try {case.chart.tries} of {rules.tries}")
            ended = await case.work.run_command(words, case.rules)
        recovered = ended.document.get("recovered")
        if ended.error in _NO_SPARE:
            case.failed_on |= dict.fromkeys(spares, case.ticks)
        if not recovered and (ended.code == 0 or ended.error in ("busy", *_TRANSIENT_REFUSALS)):
            case.save_state(
                replace(
                    case.chart, tries=before.tries, tried_at=before.tried_at, recovering=before.recovering
                )
            )
            return (
                Blocker(ended.error, ended.message_with_fix) if ended.error in _TRANSIENT_REFUSALS else None
            )
        case.reset_log_topics("try", _REASON)
        result = "recover:ok" if recovered else "recover:failed"
        case.save_state(replace(case.chart, tried_at=case.ticks).with_count(result))
        if not recovered:
            case.failed_on |= dict.fromkeys(spares, case.ticks)
            return Blocker(ended.error, ended.message_with_fix)
        case.save_state(decisions.quarantine(case.chart, self._broken, case.ticks))
        self._report(ended.document, evidence, waited)
        return None

    def _report(self, report: Mapping[str, Any], evidence: Sequence[str], waited: float) -> None:
        case, redone, steps = self._case, report["redone_seconds"], report["redone_steps"]
        outage = report["death_to_first_step_seconds"] or report["death_to_running_seconds"]
        least = "at least " if report.get("death_timed_by") == "command" else ""
        if least:  # we have known of it for longer
            outage += waited
        case.save_state(replace(case.chart, redone_seconds=redone, outage_seconds=outage))
        parts = [f"{node} is dead ({proof})" for node, proof in report["proofs"].items()]
        parts += dict.fromkeys(f"{t['from']} -> {t['to']}" for t in report["trees"] if t["from"] != t["to"])
        parts.append(f"down for {least}{outage:.1f} s")
        parts.append(f"{redone:.0f} s of work to redo{'' if steps is None else f' ({steps} steps)'}")
        case.lost = ()
        case.log(f"recovered from the {report['level']} snapshot {report['snapshot']}: {'; '.join(parts)}")
        case.report_success(_REASON, evidence, "recover", report)
