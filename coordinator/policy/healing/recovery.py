"""Automatic recovery (`on_node_loss: recover`): watches one job's nodes, and runs `recover` when it loses
any.

`coordinator.recovery.decision` decides whether the job needs a recovery, and whether a node is dead.

A job is "whole" while it runs on all its nodes, and "watched" once a runner has seen it so. Only a watched
job is recovered. `AutoRecovery.poll` acts on the job's state:

    whole         note that it is watched, and report a recovery that somebody else has made
    ended         stop watching it
    nodes lost    have `RecoveryTries` record the outage, and run `recover`
    unclear       wait: the job may be starting or migrating

A `Blocker` is a reason why the job is not recovered. While it lasts, `status` shows it as an obstacle.
Messages have a key, their topic, so that each is logged only once (see `supervisor.py`).

This loop also runs for a policy that only migrates, whose `rules.recover` is None. Migration needs to know
whether the job is whole, and a migration that leaves the job down is followed by a recovery.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.policy.config.model import RecoverConfig
from cw_snapshot.coordinator.policy.healing import decisions, targets
from cw_snapshot.coordinator.policy.healing.decisions import Blocker
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue
from cw_snapshot.coordinator.policy.healing.migration import UNEXAMINED, report_interrupted
from cw_snapshot.coordinator.policy.healing.outages import (
    CANNOT_STAY,
)
from cw_snapshot.coordinator.policy.healing.recovery_reports import NODE_LOSS, report_unseen_recovery
from cw_snapshot.coordinator.policy.healing.recovery_tries import ObservedLoss, RecoveryTries
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.policy.healing.witnesses import WitnessWatch
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text

if TYPE_CHECKING:
    from cw_snapshot.coordinator.policy.healing.liveness import Liveness

_SENSOR_TIMEOUT = 60.0
"""For how many seconds after a job has failed the runner keeps trying to read its GPUs' health, to learn
whether a GPU was the cause. This is long enough for a hanging GPU driver to be recognised as a fault.
"""
_UNCLEAR_ALERT = 300.0
"""For how many seconds a job in containers may be neither whole, lost nor ended, before that is reported."""
_RETRY_INTERVAL = 5.0
_SLOW_INTERVAL = 60.0


class AutoRecovery:
    """The loops that recover one job after a node loss, and keep its lease registered with the witnesses."""

    def __init__(self, supervisor: JobSupervisor) -> None:
        self._supervisor = supervisor
        self._job: ClusterJob | None = None
        self._witnesses = WitnessWatch(supervisor)
        self._tries = RecoveryTries(supervisor, self._witnesses)

        # When the next checks are due.
        self._poll_at = 0.0
        self._slow_checks_at = 0.0

        # What the checks have found.
        self._has_run = False
        self._alive_at = 0.0
        self._state_known_at = 0.0
        """When the job's state was last known, or an operation was changing it."""
        self._gpu_faults: list[HealthIssue] = []
        """The fatal GPU faults found on the job's nodes. A recovery replaces these nodes although their
        agents answer.
        """
        self._gpus_unread_since: float | None = None

    async def poll(self) -> None:
        """Check the job, and recover it if it has lost nodes. Also note whether it runs on all its nodes,
        which automatic migration needs to know.
        """
        supervisor = self._supervisor
        rules = supervisor.rules.recover
        job = await self._refresh_job()
        if job is None or supervisor.ticks < self._poll_at:
            return
        liveness = await self._update_liveness(job, rules)
        watched = self._watches(job)
        now = supervisor.ticks
        # `should_run` is False once a job has ended, so that its dead nodes are no loss. It is None in an
        # older release's record, which does not tell.
        should_run = watched if job.should_run is None else job.should_run
        supervisor.lost = liveness.lost if should_run or self._gpu_faults else ()

        # A migration was begun, and this runner has no command at work on it any more.
        if supervisor.state.moving and not supervisor.acting:
            has_failed = liveness.failed and liveness.ended
            if has_failed and await self._mark_for_rollback(job):
                return
            rules = await self._conclude_migration(job, liveness)
        self._note_life_or_end(job, liveness, now, watched=watched)
        # The longer the job has been down, the less often it is polled.
        down_for = now - self._alive_at
        self._poll_at = now + (min(down_for / 10, _SLOW_INTERVAL) if rules else _RETRY_INTERVAL)
        self._update_obstacles(job, liveness, recovers=rules is not None)
        self._report_failed_repetition(job, liveness)
        if rules is None or liveness.ended:
            supervisor.save_state(supervisor.state.unwatched())
        elif liveness.whole:
            self._on_all_running(job, rules, now)
        elif liveness.lost and supervisor.is_active:
            await self._on_nodes_lost(job, liveness, rules)
        if liveness.whole and now >= self._slow_checks_at:
            self._slow_checks_at = now + _SLOW_INTERVAL
            await targets.warn_of_unknown_spares(supervisor, job)
            await self._report_missing_stay(job)
            await self._recover_from_refused_replay(job, rules)

    async def arm_lease(self) -> None:
        """Keep the job's lease. This has its own loop, because a dead witness makes it slow."""
        await self._witnesses.poll(self._job)

    def _watches(self, job: ClusterJob) -> bool:
        return self._supervisor.state.watches(job.incarnation)

    async def _refresh_job(self) -> ClusterJob | None:
        """Return the job's record. If that has changed, forget what was known about the job."""
        supervisor = self._supervisor
        job = supervisor.listed_record
        # While all is quiet, the healer's listing of all jobs is new enough, and saves a read of the store.
        quiet = supervisor.whole or supervisor.ticks < self._poll_at
        if job is None:
            job = supervisor.checker.find_job(supervisor.job)
        elif job != self._job or not quiet:
            job = await supervisor.in_thread(supervisor.checker.find_job, supervisor.job)
            supervisor.listed_record = job
        if job != self._job:
            self._job = job
            self._alive_at = supervisor.ticks
            self._state_known_at = self._alive_at
            self._poll_at = 0.0
            self._gpus_unread_since = None
            self._tries.forget_refusals()
            supervisor.nodes = job.nodes if job else ()
        return job

    async def _update_liveness(self, job: ClusterJob, rules: RecoverConfig | None) -> Liveness:
        supervisor = self._supervisor
        # Old jobs on dead nodes must not take the threads that the watched ones need.
        is_urgent = supervisor.whole or self._watches(job)
        async with nullcontext() if is_urgent else supervisor.context.background_queries:
            liveness = await supervisor.in_thread(supervisor.checker.liveness, job)
        supervisor.whole = liveness.whole
        self._gpu_faults = []
        # `job.leaving` names the nodes that an unfinished recovery or migration was moving the job off.
        gpu_may_be_cause = liveness.failed or (liveness.lost and job.leaving)
        recovers_from_failed_gpus = self._watches(job) and rules and rules.failed_gpus
        if gpu_may_be_cause and recovers_from_failed_gpus:
            return await self._update_gpu_faults(job, liveness)
        return liveness

    def _report_failed_repetition(self, job: ClusterJob, liveness: Liveness) -> None:
        """Send an event if a job has failed in the work that it had to repeat. Nothing will bring it back."""
        finding = liveness.failed_repeating
        # Only a job that was thought to run is news, or each new runner would send the event again. If nodes
        # count as lost, as with a failed GPU, they explain the failure.
        is_news = (job.should_run or self._watches(job)) and not liveness.lost
        if not (finding and is_news):
            return
        is_first_report = self._supervisor.log_once(finding.code, str(finding), gist=job.started)
        if is_first_report:
            blocker = Blocker(finding.code, finding.what, finding.fix)
            self._supervisor.announce_error(NODE_LOSS, blocker, [finding.evidence])

    async def _recover_from_refused_replay(self, job: ClusterJob, rules: RecoverConfig | None) -> None:
        """Recover a job whose ranks have refused a same-step replay, if its `recover` command has died.

        In a replay, restored ranks skip forward to the step of the failure (docs/internals/same-step.md).
        Ranks that have refused it still run, so the job looks whole.
        """
        supervisor = self._supervisor
        if not (rules and supervisor.is_active):
            return
        if not (job.restored_from and wants_same_step(job.labels)):
            return
        nodes = await supervisor.in_thread(supervisor.checker.nodes_that_refuse_replay, job)
        if nodes:
            from cw_snapshot.coordinator.policy.healing.liveness import Liveness

            await self._on_nodes_lost(
                job, Liveness(lost=nodes, causes=dict.fromkeys(nodes, "unfinished")), rules
            )

    async def _report_missing_stay(self, job: ClusterJob) -> None:
        """Say before any loss that a job's containers could not be rolled back."""
        supervisor = self._supervisor
        trees = []
        if job.in_containers and supervisor.rules.recover:
            trees = await supervisor.in_thread(supervisor.checker.trees_without_stay, job)
        if trees:
            what = f"rank {', '.join(map(str, trees[:8]))} runs without `cw-standby --stay`"
            blocker = Blocker(CANNOT_STAY, what, "give all its containers `--stay` at their next start")
            supervisor.report_obstacle(CANNOT_STAY, NODE_LOSS, "it could not be recovered", blocker)
        else:
            supervisor.reset_log_and_obstacles(CANNOT_STAY)

    def _update_obstacles(self, job: ClusterJob, liveness: Liveness, *, recovers: bool) -> None:
        """Report an obstacle if the job is in a state in which it is neither recovered nor migrated."""
        supervisor = self._supervisor
        blocker = None
        is_state_known = liveness.whole or liveness.ended or liveness.lost
        is_unclear = job.in_containers and not is_state_known and not supervisor.checker.is_locked(job.id)
        if not is_unclear:
            self._state_known_at = supervisor.ticks
        # Containers under `cw-standby --stay` roll themselves back, so they get time for that.
        may_roll_back = job.in_containers and supervisor.ticks - self._alive_at < _UNCLEAR_ALERT
        stays_down = liveness.lost and not (recovers or may_roll_back)
        if self._has_run and stays_down:
            what = f"the job does not run on {nodes_text(liveness.lost)}, or no agent answers there"
            fix = f"start the agent; or `cw-snapshot recover {job.id}`, or `cw-snapshot stop {job.id}`"
            blocker = Blocker("nodes-lost", what, fix)
        elif supervisor.ticks - self._state_known_at > _UNCLEAR_ALERT:
            what = "what runs in its containers differs from this machine's record of the job"
            fix = "run the policy on the node of rank 0, or set up a cluster store; then restart the job"
            blocker = Blocker("state-unclear", what, fix)
        if blocker:
            why = NODE_LOSS if recovers else "sick node"
            supervisor.report_obstacle("unwatched", why, "it is not watched", blocker)
        else:
            supervisor.reset_log_and_obstacles("unwatched")
        if liveness.ended:
            supervisor.reset_log_and_obstacles(UNEXAMINED, CANNOT_STAY)

    def _note_life_or_end(self, job: ClusterJob, liveness: Liveness, now: float, *, watched: bool) -> None:
        counts_as_alive = liveness.whole or (watched and not liveness.lost)
        has_run_recently = self._has_run and now - self._alive_at < decisions.HOUR
        if counts_as_alive:
            self._alive_at = now
            self._has_run = True
        elif liveness.ended and not has_run_recently:
            # An ended job is forgotten only after an hour, so that metrics show a GPU fault that ended it.
            self._supervisor.context.over[job.id] = job

    def _on_all_running(self, job: ClusterJob, rules: RecoverConfig, now: float) -> None:
        supervisor = self._supervisor
        outage = self._supervisor.state.outage
        self._tries.forget_refusals()
        was_restored_since = outage and job.incarnation > outage.incarnation and job.restored_from
        if outage and was_restored_since:
            report_unseen_recovery(supervisor, job, outage)
        state = supervisor.state
        if state.recovering:
            state = supervisor.note_healed(state, job)
        supervisor.save_state(decisions.note_all_running(state, job.incarnation, rules, now))
        supervisor.log_once("state", f"watching {nodes_text(dict.fromkeys(job.nodes))} for a node loss")
        supervisor.reset_log_and_obstacles("try", NODE_LOSS)

    async def _update_gpu_faults(self, job: ClusterJob, liveness: Liveness) -> Liveness:
        """Return the job's state `liveness`, with the nodes that have a failed GPU added to its lost nodes.

        Call this only if the job has failed, or a recovery attempt has killed it. While a job runs, a GPU
        that fails on its node may belong to another job, and an unreachable node may still come back.
        """
        supervisor = self._supervisor
        migrate = supervisor.rules.migrate
        assert migrate is not None, "the policy file was checked"
        # After a failed try, the nodes with a failed GPU are among the lost.
        nodes = [
            node for node in dict.fromkeys(job.nodes) if node not in liveness.lost or node in job.leaving
        ]
        gpus_only = migrate.model_copy(update={"on": ["gpu"]})
        report = await supervisor.in_thread(
            partial(supervisor.checker.check_health, failed=True), job, nodes, gpus_only
        )
        self._gpu_faults = [issue for issue in report.issues if issue.fatal]
        lost = list(dict.fromkeys([*liveness.lost, *(fault.node for fault in self._gpu_faults)]))
        if lost:
            return replace(liveness, ended=False, lost=lost)

        # A GPU that can't be read may yet turn out to be the cause, so the job has not ended for certain.
        self._gpus_unread_since = self._gpus_unread_since or supervisor.ticks
        has_ended = not report.unknown or supervisor.ticks - self._gpus_unread_since > _SENSOR_TIMEOUT
        return replace(liveness, ended=has_ended)

    async def _mark_for_rollback(self, job: ClusterJob) -> bool:
        """Have a job recovered that has failed in a live migration of GPUs, as when its NCCL communicators
        did not come up. Return False if the policy makes no such migrations.

        A failure on nodes that all answer would otherwise count as the job's own end.
        """
        supervisor = self._supervisor
        migrate = supervisor.rules.migrate
        if not (migrate and migrate.live_gpu):
            return False
        if job.in_containers:  # the next containers restore it
            return False
        supervisor.log_once("state", "it has failed in its migration; its newest snapshot will be restored")
        await supervisor.in_thread(supervisor.checker.mark_unfinished, job)
        return True

    async def _conclude_migration(self, job: ClusterJob, liveness: Liveness) -> RecoverConfig | None:
        """End the job's state `moving` once the migration's result is known. Return the recovery rules that
        apply now, or None if the job is not to be recovered.

        A refused migration falls back to stopping and restoring the job. If that has left the job down, it is
        recovered even if its policy does not ask for recovery.
        """
        supervisor = self._supervisor
        rules = supervisor.rules.recover
        if liveness.lost and not job.in_containers:
            if rules:
                return rules
            # The migration is to blame if it was about to kill trees, or if all nodes still answer.
            if job.leaving or not await supervisor.in_thread(supervisor.checker.silent_nodes, job):
                return RecoverConfig()

        is_state_known = liveness.lost or liveness.whole or liveness.ended
        # The command of a runner that was killed may still be at work, and hold the job's lock.
        if is_state_known and not supervisor.checker.is_locked(job.id):
            attempt = supervisor.state.attempt
            if attempt:
                if supervisor.checker.find_job(job.id) != job:  # it has only just ended
                    return rules
                report_interrupted(supervisor, job, attempt)
            supervisor.save_state(
                replace(supervisor.state, moving=False, tries=supervisor.state.tries if rules else 0)
            )
        return rules

    async def _on_nodes_lost(self, job: ClusterJob, liveness: Liveness, rules: RecoverConfig) -> None:
        loss = ObservedLoss(job, liveness, self._gpu_faults, self._alive_at)
        blocker = await self._tries.handle_loss(loss, rules)
        if blocker:
            self._poll_at = max(self._poll_at, self._supervisor.ticks + _RETRY_INTERVAL)
