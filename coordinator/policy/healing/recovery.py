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
"""The error codes with which `cw-snapshot recover` refuses without touching the job, for a cause that may go
away. Such refusals don't count towards the policy's limit on recovery attempts.
"""
_REARM_INTERVAL = 60.0
"""Seconds after which a job's lease is registered with the witnesses again, to reach those that were down."""
_PROOF_TIMEOUT = 30.0
"""For how many seconds, on top of the term of the job's lease, an automatic recovery waits for proof that an
unreachable node is dead. It then gives up for now and sends an alert.
"""
_SENSOR_TIMEOUT = 60.0
"""For how many seconds after a job has failed the runner keeps trying to read its GPUs' health, to learn
whether a GPU was the cause. This is long enough for a hanging GPU driver to be recognised as a fault.
"""
_RETRY_INTERVAL = 5.0
_SLOW_INTERVAL = 60.0


class AutoRecovery:
    """The loops that recover one job after a node loss, and keep its lease registered with the witnesses."""

    def __init__(self, supervisor: JobSupervisor) -> None:
        self._supervisor = supervisor
        self._job: ClusterJob | None = None
        self._alive_at = self._poll_at = self._arm_at = self._check_at = 0.0
        self._faults: list[HealthIssue] = []
        """The fatal GPU faults found on the job's nodes. A recovery replaces these nodes although their
        agents answer.
        """
        self._unread_since: float | None = None
        self._ran = False

    def _watches(self, job: ClusterJob) -> bool:
        return self._supervisor.state.watched == job.incarnation or self._supervisor.state.unfinished

    async def poll(self) -> None:
        """Check the job, and recover it if it has lost nodes. Also note whether it runs on all its nodes,
        which automatic migration needs to know.
        """
        supervisor, rules = self._supervisor, self._supervisor.rules.recover
        job = supervisor.checker.find_job(supervisor.job)
        if job != self._job:
            self._job, self._alive_at, self._poll_at, self._arm_at = job, supervisor.ticks, 0.0, 0.0
            self._unread_since = None
            supervisor.nodes = job.nodes if job else ()
        if job is None or supervisor.ticks < self._poll_at:
            return
        async with (
            nullcontext() if supervisor.whole or self._watches(job) else supervisor.shared.background_queries
        ):
            liveness = await supervisor.in_thread(supervisor.checker.liveness, job)
        supervisor.whole, self._faults, watched = liveness.whole, [], self._watches(job)
        if watched and rules and rules.failed_gpus and (liveness.failed or (liveness.lost and job.leaving)):
            liveness = await self._with_failed_gpus(job, liveness)
        now = supervisor.ticks
        supervisor.lost = liveness.lost if watched else ()
        if supervisor.state.moving and not supervisor.acting:
            rules = await self._rules_after_migration(job, liveness)
        self._schedule_next_poll(job, liveness, now, watched=watched, recovers=rules is not None)
        if rules is None or liveness.ended:
            supervisor.save_state(replace(supervisor.state, watched=None, recovering=False))
        elif liveness.whole:
            self._on_all_running(job, rules, now)
        elif liveness.lost and supervisor.open:
            await self._on_nodes_lost(job, liveness.lost, rules)
        if liveness.whole and now >= self._check_at:
            self._check_at = now + _SLOW_INTERVAL
            await supervisor.check_spares(job)

    def _schedule_next_poll(
        self, job: ClusterJob, liveness: Liveness, now: float, *, watched: bool, recovers: bool
    ) -> None:
        """Set when to check next whether the job's trees run. The longer the job has been down, the less
        often it is checked.
        """
        if liveness.whole or (watched and not liveness.lost):
            self._alive_at, self._ran = now, True
        elif liveness.ended and not (self._ran and now - self._alive_at < decisions.HOUR):
            self._supervisor.shared.over[job.id] = job  # until then, metrics show a GPU's fault that ended it
        self._poll_at = now + (
            min((now - self._alive_at) / 10, _SLOW_INTERVAL) if recovers else _RETRY_INTERVAL
        )

    def _on_all_running(self, job: ClusterJob, rules: RecoverConfig, now: float) -> None:
        supervisor = self._supervisor
        if supervisor.state.recovering:  # by hand, or by the command of a runner that was killed
            supervisor.note_healed(job)
        supervisor.save_state(decisions.note_all_running(supervisor.state, job.incarnation, rules, now))
        supervisor.log_once("state", f"watching {', '.join(dict.fromkeys(job.nodes))} for a node loss")
        supervisor.reset_log_topics("try", _REASON)

    async def _with_failed_gpus(self, job: ClusterJob, liveness: Liveness) -> Liveness:
        """Return the job's state `liveness`, with the nodes that have a failed GPU added to its lost nodes.

        Call this only if the job has failed, or a recovery attempt has killed it. While a job runs, a GPU
        that fails on its node may belong to another job, and an unreachable node may still come back.
        """
        supervisor, sensors = self._supervisor, self._supervisor.rules.migrate
        assert sensors is not None, "the policy file was checked"
        # After a failed try, the broken nodes are among the lost.
        nodes = [
            node for node in dict.fromkeys(job.nodes) if node not in liveness.lost or node in job.leaving
        ]
        gpus = sensors.model_copy(update={"on": ["gpu"]})
        found = await supervisor.in_thread(
            partial(supervisor.checker.check_health, failed=True), job, nodes, gpus
        )
        self._faults = [issue for issue in found.issues if issue.fatal]
        if lost := list(dict.fromkeys([*liveness.lost, *(fault.node for fault in self._faults)])):
            return replace(liveness, ended=False, lost=lost)
        self._unread_since = self._unread_since or supervisor.ticks
        return replace(
            liveness, ended=not found.unknown or supervisor.ticks - self._unread_since > _SENSOR_TIMEOUT
        )

    async def _rules_after_migration(self, job: ClusterJob, liveness: Liveness) -> RecoverConfig | None:
        """Return the recovery rules that apply after a migration attempt, or None if the job is not to be
        recovered.

        A refused migration falls back to stopping and restoring the job. If that has left the job down, it is
        recovered even if its policy does not ask for recovery.
        """
        supervisor, rules = self._supervisor, self._supervisor.rules.recover
        if liveness.lost and (
            rules or job.leaving or not await supervisor.in_thread(supervisor.checker.silent_nodes, job)
        ):
            return rules or RecoverConfig()
        # The command of a runner that was killed may still be at work.
        if (liveness.lost or liveness.whole or liveness.ended) and not supervisor.checker.is_locked(job.id):
            supervisor.save_state(
                replace(supervisor.state, moving=False, tries=supervisor.state.tries if rules else 0)
            )
        return rules

    async def arm_lease(self) -> None:
        """Give the job the lease that its policy asks for, and register it with the witnesses again from time
        to time. This has its own loop, because a dead witness makes it slow.
        """
        supervisor, job, rules = self._supervisor, self._job, self._supervisor.rules.recover
        if not (job and rules and rules.lease and supervisor.whole) or supervisor.ticks < self._arm_at:
            return
        self._arm_at = supervisor.ticks + _REARM_INTERVAL
        try:
            await supervisor.in_thread(supervisor.checker.arm_lease, job, rules.lease)
        except CwError as error:
            self._arm_at = supervisor.ticks + _RETRY_INTERVAL
            if error.code != "busy":
                supervisor.alert(
                    "lease", "its lease can't be armed", blocker_from_error(error), error.evidence
                )
        else:
            supervisor.log_once("lease", "its lease is armed")

    @property
    def _broken(self) -> list[str]:
        return list(dict.fromkeys(fault.node for fault in self._faults))

    def _broken_option(self) -> list[str]:
        return ["--broken", ",".join(self._broken)] if self._faults else []

    async def _on_nodes_lost(self, job: ClusterJob, lost: Sequence[str], rules: RecoverConfig) -> None:
        supervisor = self._supervisor
        gone = [node for node in lost if node not in self._broken]
        evidence = [f"{node} does not answer, or has lost its part of the job" for node in gone]
        evidence += map(str, self._faults)
        supervisor.log_once("state", f"lost nodes: {'; '.join(evidence)}")
        blocker = decisions.recovery_blocker(supervisor.state, job.incarnation, rules, supervisor.ticks)
        if blocker is None:
            supervisor.save_state(decisions.refresh_watch(supervisor.state, supervisor.ticks))
            if supervisor.ticks >= decisions.retry_at(supervisor.state):
                blocker = await self._recover(job, evidence, rules)
        else:
            by_hand = " ".join(["cw-snapshot recover", job.id, *self._broken_option()])
            blocker = replace(blocker, message=f"{blocker.message}; `{by_hand}` does it by hand")
        if blocker is None:
            return
        self._poll_at = max(self._poll_at, supervisor.ticks + _RETRY_INTERVAL)
        if supervisor.lost:
            supervisor.alert(_REASON, "not recovered", blocker, evidence)
        else:  # an old job is no reason to wake anybody
            supervisor.log_once(_REASON, f"not recovered ({blocker.code}): {blocker.message}")

    async def _recover(
        self, job: ClusterJob, evidence: Sequence[str], rules: RecoverConfig
    ) -> Blocker | None:
        supervisor = self._supervisor
        spares, too_few = await supervisor.choose_spares(job, len(supervisor.lost))
        with supervisor.reserve(spares):
            # A node that has rebooted needs no spare.
            if len(spares) < len(supervisor.lost):
                silent = await supervisor.in_thread(supervisor.checker.silent_nodes, job)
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
            if self._faults and supervisor.rules.migrate and supervisor.rules.migrate.drain_source:
                words += ["--drain", str(self._faults[0])]
            words += ["--to", ",".join(spares)] if spares else []
            words += ["--files", rules.files] if rules.files else []
            before, waited = supervisor.state, supervisor.ticks - self._alive_at
            supervisor.save_state(decisions.begin_recovery(before, supervisor.ticks))
            supervisor.log_once("try", f"recovering, try {supervisor.state.tries} of {rules.tries}")
            ended = await supervisor.executor.run_command(words, supervisor.rules)
        recovered = ended.document.get("recovered")
        if ended.error in _NO_SPARE:
            supervisor.failed_on |= dict.fromkeys(spares, supervisor.ticks)
        if not recovered and (ended.code == 0 or ended.error in ("busy", *_TRANSIENT_REFUSALS)):
            supervisor.save_state(
                replace(
                    supervisor.state,
                    tries=before.tries,
                    tried_at=before.tried_at,
                    recovering=before.recovering,
                )
            )
            return (
                Blocker(ended.error, ended.message_with_fix) if ended.error in _TRANSIENT_REFUSALS else None
            )
        supervisor.reset_log_topics("try", _REASON)
        result = "recover:ok" if recovered else "recover:failed"
        supervisor.save_state(replace(supervisor.state, tried_at=supervisor.ticks).with_count(result))
        if not recovered:
            supervisor.failed_on |= dict.fromkeys(spares, supervisor.ticks)
            return Blocker(ended.error, ended.message_with_fix)
        supervisor.save_state(decisions.quarantine(supervisor.state, self._broken, supervisor.ticks))
        self._report(ended.document, evidence, waited)
        return None

    def _report(self, report: Mapping[str, Any], evidence: Sequence[str], waited: float) -> None:
        supervisor, redone, steps = self._supervisor, report["redone_seconds"], report["redone_steps"]
        outage = report["death_to_first_step_seconds"] or report["death_to_running_seconds"]
        least = "at least " if report.get("death_timed_by") == "command" else ""
        if least:  # we have known of it for longer
            outage += waited
        supervisor.save_state(replace(supervisor.state, redone_seconds=redone, outage_seconds=outage))
        parts = [f"{node} is dead ({proof})" for node, proof in report["proofs"].items()]
        parts += dict.fromkeys(f"{t['from']} -> {t['to']}" for t in report["trees"] if t["from"] != t["to"])
        parts.append(f"down for {least}{outage:.1f} s")
        parts.append(f"{redone:.0f} s of work to redo{'' if steps is None else f' ({steps} steps)'}")
        supervisor.lost = ()
        supervisor.log(
            f"recovered from the {report['level']} snapshot {report['snapshot']}: {'; '.join(parts)}"
        )
        supervisor.report_success(_REASON, evidence, "recover", report)
