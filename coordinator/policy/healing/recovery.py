"""Automatic recovery (`on_node_loss: recover`): watches one job's nodes, and runs `recover` when it loses
any.

`coordinator.recovery.decision` decides whether the job needs a recovery, and whether a node is dead. This
module chooses the spares, counts the tries and reports the result, also that of a recovery by hand.

A job is "whole" while it runs on all its nodes, and "watched" once a runner has seen it so. Only a watched
job is recovered. A "broken" node answers, but has a failed GPU. `AutoRecovery.poll` acts on the job's state:

    whole         note that it is watched, and report a recovery that somebody else has made
    ended         stop watching it
    nodes lost    record the outage, and run `recover` unless something forbids that now
    unclear       wait: the job may be starting or migrating

A `Blocker` is a reason why the job is not recovered. While it lasts, `status` shows it as an obstacle.
Messages have a key, their topic, so that each is logged only once (see `supervisor.py`).

This loop also runs for a policy that only migrates, whose `rules.recover` is None. Migration needs to know
whether the job is whole, and a migration that leaves the job down is followed by a recovery.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import asdict, replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.config.model import RecoverConfig
from cw_snapshot.coordinator.policy.healing import decisions
from cw_snapshot.coordinator.policy.healing.decisions import Blocker, HealingState
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue
from cw_snapshot.coordinator.policy.healing.migration import UNEXAMINED, report_interrupted
from cw_snapshot.coordinator.policy.healing.outages import (
    CANNOT_STAY,
    NO_CONTAINER,
    NO_PROOF,
    NO_REPOSITORY,
    NO_SPARE,
    STORE_FAULTS,
    Outage,
)
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.policy.healing.witnesses import WitnessWatch
from cw_snapshot.coordinator.protocol.messages.same_step import wants_same_step
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.recovery.wording import LOSS_CAUSES, redone_text
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import CwError
from cw_snapshot.storage.format.commit import snapshot_time

if TYPE_CHECKING:
    from cw_snapshot.coordinator.policy.healing.health_checker import Liveness

_REASON = "node loss"
_TRANSIENT_REFUSALS = (
    *NO_SPARE,
    *NO_PROOF,
    *NO_REPOSITORY,
    NO_CONTAINER,
    CANNOT_STAY,
    "nothing-to-recover-from",
    "not-leader",
)
"""The error codes with which `cw-snapshot recover` refuses without touching the job, for a cause that may go
away. Such refusals don't count towards the policy's limit on recovery attempts.
"""
_PROOF_TIMEOUT = 30.0
"""For how many seconds, on top of the term of the job's lease, an automatic recovery waits for proof that an
unreachable node is dead. It then gives up for now and sends an alert.
"""
_PROOF_RETRY = 600.0
"""Seconds after which a leased job that waits for proof gets another `recover` anyway. Only that command can
end the lease of a job that hangs in an undecided migration.
"""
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

        # When the next checks are due.
        self._poll_at = 0.0
        self._slow_checks_at = 0.0

        # What the checks have found.
        self._has_run = False
        self._alive_at = 0.0
        self._state_known_at = 0.0
        """When the job's state was last known, or an operation was changing it."""
        self._faults: list[HealthIssue] = []
        """The fatal GPU faults found on the job's nodes. A recovery replaces these nodes although their
        agents answer.
        """
        self._gpus_unread_since: float | None = None

        # Why `recover` has refused.
        self._unproven: tuple[float, Blocker] | None = None
        """When `recover` last gave up waiting for proof of death, and its reason."""
        self._spares_were_refused = False
        """Whether the last `recover` has found too few spares among those that it was given."""
        self._cannot_stay: Blocker | None = None
        """Why `recover` has refused the job's containers: they lack `cw-standby --stay`, which keeps a
        container for a rollback. Only new containers change that.
        """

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
            self._unproven = None
            self._cannot_stay = None
            supervisor.nodes = job.nodes if job else ()
        return job

    async def _update_liveness(self, job: ClusterJob, rules: RecoverConfig | None) -> Liveness:
        supervisor = self._supervisor
        # Old jobs on dead nodes must not take the threads that the watched ones need.
        is_urgent = supervisor.whole or self._watches(job)
        async with nullcontext() if is_urgent else supervisor.context.background_queries:
            liveness = await supervisor.in_thread(supervisor.checker.liveness, job)
        supervisor.whole = liveness.whole
        self._faults = []
        # `job.leaving` names the nodes that an unfinished recovery or migration was moving the job off.
        gpu_may_be_cause = liveness.failed or (liveness.lost and job.leaving)
        recovers_from_failed_gpus = self._watches(job) and rules and rules.failed_gpus
        if gpu_may_be_cause and recovers_from_failed_gpus:
            return await self._check_gpus(job, liveness)
        return liveness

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
        supervisor.lost = liveness.lost if should_run or self._faults else ()

        # A migration was begun, and this runner has no command at work on it any more.
        if supervisor.state.moving and not supervisor.acting:
            has_failed = liveness.failed and liveness.ended
            if has_failed and await self._roll_back(job):
                return
            rules = await self._conclude_migration(job, liveness)
        self._schedule_next_poll(job, liveness, now, watched=watched, recovers=rules is not None)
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
            await supervisor.check_spares(job)
            await self._check_stay(job)
            await self._check_replay(job, rules)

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
            self._supervisor.announce_error(_REASON, blocker, [finding.evidence])

    async def _check_replay(self, job: ClusterJob, rules: RecoverConfig | None) -> None:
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
            from cw_snapshot.coordinator.policy.healing.health_checker import Liveness

            await self._on_nodes_lost(
                job, Liveness(lost=nodes, causes=dict.fromkeys(nodes, "unfinished")), rules
            )

    async def _check_stay(self, job: ClusterJob) -> None:
        """Say before any loss that a job's containers could not be rolled back."""
        supervisor = self._supervisor
        trees = []
        if job.in_containers and supervisor.rules.recover:
            trees = await supervisor.in_thread(supervisor.checker.trees_without_stay, job)
        if trees:
            what = f"rank {', '.join(map(str, trees[:8]))} runs without `cw-standby --stay`"
            blocker = Blocker(CANNOT_STAY, what, "give all its containers `--stay` at their next start")
            supervisor.report_obstacle(CANNOT_STAY, _REASON, "it could not be recovered", blocker)
        else:
            supervisor.reset_log_topics(CANNOT_STAY)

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
            why = _REASON if recovers else "sick node"
            supervisor.report_obstacle("unwatched", why, "it is not watched", blocker)
        else:
            supervisor.reset_log_topics("unwatched")
        if liveness.ended:
            supervisor.reset_log_topics(UNEXAMINED, CANNOT_STAY)

    def _schedule_next_poll(
        self, job: ClusterJob, liveness: Liveness, now: float, *, watched: bool, recovers: bool
    ) -> None:
        """Set when to check next whether the job's trees run. The longer the job has been down, the less
        often it is checked.
        """
        counts_as_alive = liveness.whole or (watched and not liveness.lost)
        has_run_recently = self._has_run and now - self._alive_at < decisions.HOUR
        if counts_as_alive:
            self._alive_at = now
            self._has_run = True
        elif liveness.ended and not has_run_recently:
            # An ended job is forgotten only after an hour, so that metrics show a GPU fault that ended it.
            self._supervisor.context.over[job.id] = job

        down_for = now - self._alive_at
        wait = min(down_for / 10, _SLOW_INTERVAL) if recovers else _RETRY_INTERVAL
        self._poll_at = now + wait

    def _on_all_running(self, job: ClusterJob, rules: RecoverConfig, now: float) -> None:
        supervisor = self._supervisor
        outage = self._supervisor.state.outage
        self._unproven = None
        self._cannot_stay = None
        was_restored_since = outage and job.incarnation > outage.incarnation and job.restored_from
        if outage and was_restored_since:
            self._report_unseen_recovery(job, outage)
        state = supervisor.state
        if state.recovering:
            state = supervisor.note_healed(state, job)
        supervisor.save_state(decisions.note_all_running(state, job.incarnation, rules, now))
        supervisor.log_once("state", f"watching {nodes_text(dict.fromkeys(job.nodes))} for a node loss")
        supervisor.reset_log_topics("try", _REASON)

    async def _check_gpus(self, job: ClusterJob, liveness: Liveness) -> Liveness:
        """Return the job's state `liveness`, with the nodes that have a failed GPU added to its lost nodes.

        Call this only if the job has failed, or a recovery attempt has killed it. While a job runs, a GPU
        that fails on its node may belong to another job, and an unreachable node may still come back.
        """
        supervisor = self._supervisor
        migrate = self._supervisor.rules.migrate
        assert migrate is not None, "the policy file was checked"
        # After a failed try, the broken nodes are among the lost.
        nodes = [
            node for node in dict.fromkeys(job.nodes) if node not in liveness.lost or node in job.leaving
        ]
        gpus_only = migrate.model_copy(update={"on": ["gpu"]})
        report = await supervisor.in_thread(
            partial(supervisor.checker.check_health, failed=True), job, nodes, gpus_only
        )
        self._faults = [issue for issue in report.issues if issue.fatal]
        lost = list(dict.fromkeys([*liveness.lost, *(fault.node for fault in self._faults)]))
        if lost:
            return replace(liveness, ended=False, lost=lost)

        # A GPU that can't be read may yet turn out to be the cause, so the job has not ended for certain.
        self._gpus_unread_since = self._gpus_unread_since or supervisor.ticks
        has_ended = not report.unknown or supervisor.ticks - self._gpus_unread_since > _SENSOR_TIMEOUT
        return replace(liveness, ended=has_ended)

    async def _roll_back(self, job: ClusterJob) -> bool:
        """Have a job recovered that has failed in a live migration of GPUs, as when its NCCL communicators
        did not come up. Return False if the policy makes no such migrations.

        A failure on nodes that all answer would otherwise count as the job's own end.
        """
        supervisor = self._supervisor
        migrate = self._supervisor.rules.migrate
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
        rules = self._supervisor.rules.recover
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

    async def arm_lease(self) -> None:
        """Keep the job's lease. This has its own loop, because a dead witness makes it slow."""
        await self._witnesses.poll(self._job)

    @property
    def _broken_nodes(self) -> list[str]:
        return list(dict.fromkeys(fault.node for fault in self._faults))

    def _broken_option(self) -> list[str]:
        return ["--broken", ",".join(self._broken_nodes)] if self._faults else []

    async def _announce_loss(self, job: ClusterJob, liveness: Liveness) -> list[str]:
        """Log the loss of nodes and queue its event. Return the evidence: how each node was lost."""
        supervisor = self._supervisor
        down_nodes = [node for node in liveness.lost if node not in self._broken_nodes]
        lease_causes = await self._witnesses.explain(job, down_nodes)
        evidence = list(dict.fromkeys(lease_causes.values()))
        for node in down_nodes:
            if node not in lease_causes:
                cause = liveness.causes.get(node, "silent")
                evidence.append(f"{node} {LOSS_CAUSES[cause]}")
        evidence += map(str, self._faults)
        supervisor.log_once(
            "state", f"{'down' if lease_causes else 'lost nodes'}: {'; '.join(merge_lines(evidence))}"
        )
        supervisor.announce_loss(liveness.lost, evidence)
        return evidence

    async def _on_nodes_lost(self, job: ClusterJob, liveness: Liveness, rules: RecoverConfig) -> None:
        """Record the outage, and recover the job if its policy allows that now. Otherwise report why not."""
        supervisor = self._supervisor
        evidence = await self._announce_loss(job, liveness)
        outage = supervisor.state.outage or Outage(
            supervisor.context.now().wall_at(self._alive_at), job.incarnation, job.started
        )
        state = replace(supervisor.state, outage=outage.with_loss(job.nodes, liveness.lost, evidence))

        blocker = decisions.recovery_blocker(state, job.incarnation, rules, supervisor.ticks)
        if job.should_run is False and not supervisor.lost:
            blocker = Blocker("not-watched", "it had failed by itself before it lost its nodes")
            state = state.unwatched()
            supervisor.save_state(state)
        if liveness.stop_unconfirmed:
            what = "a `take --stop` has died, and no node can say whether it has ended the job"
            fix = f"`cw-snapshot stop {job.id}`; then restore it, if it should run"
            blocker = Blocker("stop-unconfirmed", what, fix)
        elif blocker is None:
            # The policy's limits allow a try. It is made once it is due, unless the last refusal still holds.
            supervisor.save_state(decisions.refresh_watch(state, supervisor.ticks))
            blocker = await self._recover_if_due(job, evidence, rules)
            state = supervisor.state
        else:
            by_hand = " ".join(["cw-snapshot recover", job.id, *self._broken_option()])
            blocker = replace(blocker, message=f"{blocker.message}; `{by_hand}` does it by hand")
        if blocker is None:
            return

        if state.outage:
            outage = state.outage.blocked(job.id, blocker.code, blocker.text, self._broken_nodes)
            supervisor.save_state(replace(state, outage=outage))
        self._poll_at = max(self._poll_at, supervisor.ticks + _RETRY_INTERVAL)
        if supervisor.lost:
            supervisor.alert(_REASON, "not recovered", blocker, evidence)
        else:  # an old job is no reason to wake anybody
            supervisor.log_once(_REASON, f"not recovered ({blocker.code}): {blocker.text}")

    async def _recover_if_due(
        self, job: ClusterJob, evidence: Sequence[str], rules: RecoverConfig
    ) -> Blocker | None:
        """Run `recover`, unless it is too early or the last refusal still holds. Return what to report."""
        if self._supervisor.ticks < decisions.retry_at(self._supervisor.state):
            return self._unexplained_wait(job)
        if self._cannot_stay:
            return self._cannot_stay
        refusal = await self._recheck_proof(job)
        if refusal:
            return refusal
        return await self._recover(job, evidence, rules)

    def _unexplained_wait(self, job: ClusterJob) -> Blocker | None:
        """Return why the job waits long for its next try, if no alert says so. Only the runner that has made
        the last try knows how that has ended.
        """
        supervisor = self._supervisor
        seconds = decisions.retry_at(supervisor.state) - supervisor.ticks
        if seconds < _SLOW_INTERVAL or supervisor.obstacles:
            return None
        if supervisor.checker.is_locked(job.id):  # that try may still be at work
            return None
        what = f"try {supervisor.state.tries} has not brought it back, and the next is due in {seconds:.0f} s"
        return Blocker("interrupted", what, f"wait, or run `cw-snapshot recover {job.id}`")

    async def _recheck_proof(self, job: ClusterJob) -> Blocker | None:
        """Return why the last `recover` was refused, if it lacked a proof of death and there still is none.

        Another `recover` would hold the job while it waits, and so block a user's `recover --assume-dead`.
        """
        supervisor = self._supervisor
        if self._unproven:
            refused_at, refusal = self._unproven
            is_retry_due = job.lease and supervisor.ticks - refused_at > _PROOF_RETRY
            if not is_retry_due and await supervisor.in_thread(
                supervisor.checker.lacks_proof, job, self._broken_nodes
            ):
                return refusal
        self._unproven = None
        return None

    def _command(self, job: ClusterJob, spares: Sequence[str], rules: RecoverConfig) -> list[str]:
        """Return the arguments of the `cw-snapshot` command that recovers the job."""
        supervisor = self._supervisor
        arguments = [
            "recover",
            job.id,
            "--json",
            "--wait",
            f"{job.lease + _PROOF_TIMEOUT:f}",
            *self._broken_option(),
        ]
        drains_source = supervisor.rules.migrate and supervisor.rules.migrate.drain_source
        if self._faults and drains_source:
            arguments += ["--drain", str(self._faults[0])]
        if spares:
            arguments += ["--to", ",".join(spares), "--if-idle"]
        if job.in_containers and supervisor.rules.spares:
            arguments += ["--spares", ",".join(supervisor.rules.spares)]
        # Unlike a person's command, a policy sets no file aside unless it was told to.
        return [*arguments, "--files", rules.files or "rewind"]

    async def _recover(
        self, job: ClusterJob, evidence: Sequence[str], rules: RecoverConfig
    ) -> Blocker | None:
        """Run `recover` once, and count its result. Return why it has failed, if that needs an alert.

        The try is taken back if the command had nothing to do, found the job busy, or was stopped by a cause
        that may go away.
        """
        supervisor = self._supervisor
        # A job in containers needs no spare nodes: `recover` finds the containers that wait for it.
        spares = list[str]()
        shortage = None
        if not job.in_containers:
            spares, shortage = await supervisor.choose_spares(job, len(supervisor.lost))
        with supervisor.reserve(spares):
            # A node that has rebooted needs no spare.
            if shortage and len(spares) < len(supervisor.lost):
                silent = await supervisor.in_thread(supervisor.checker.silent_nodes, job)
                if len(spares) < len({*silent, *self._broken_nodes}):
                    return shortage
            arguments = self._command(job, spares, rules)

            # The try is saved before it begins, so that it counts even if this runner dies.
            state_before = supervisor.state
            waited = supervisor.ticks - self._alive_at
            outage = state_before.outage and state_before.outage.recovering(
                state_before.tries + 1, rules.tries
            )
            state_with_try = replace(decisions.begin_recovery(state_before, supervisor.ticks), outage=outage)
            save_failure = supervisor.save_state(state_with_try)
            # Only the leader of a cluster's runners has a term. A lone runner recovers even if it can't save.
            if save_failure and supervisor.context.state_store.documents.term:
                supervisor.state = state_before  # the next leader would not know of this try
                return save_failure
            supervisor.log_once("try", f"recovering, try {supervisor.state.tries} of {rules.tries}")
            outcome = await supervisor.executor.run_command(arguments, supervisor.rules)

        recovered = outcome.document.get("recovered")
        blocker = Blocker(outcome.error, outcome.message, outcome.fix)
        # The command may have waited long for proof of death, and another node or a spare may have died
        # meanwhile. So the first "no-spare" causes no alert: the next poll chooses the spares again.
        chooses_again = outcome.error == "no-spare" and bool(spares) and not self._spares_were_refused
        self._remember_refusal(blocker, spares)
        is_transient = outcome.error in (*_TRANSIENT_REFUSALS, *STORE_FAULTS)
        costs_no_try = outcome.code == 0 or outcome.error == "busy" or is_transient
        if not recovered and costs_no_try:
            self._take_back_try(state_before, outcome.error)
            return blocker if is_transient and not chooses_again else None

        supervisor.reset_log_topics("try", _REASON)
        state = replace(supervisor.state, tried_at=supervisor.ticks)
        if not recovered:
            supervisor.save_state(state.with_count("recover:failed"))
            supervisor.failed_on |= dict.fromkeys(spares, supervisor.ticks)
            return blocker
        state = decisions.quarantine(state.with_count("recover:ok"), self._broken_nodes, supervisor.ticks)
        self._report(state, outcome.document, evidence, waited)
        return None

    def _take_back_try(self, state_before: HealingState, error_code: str) -> None:
        self._supervisor.save_state(
            replace(
                self._supervisor.state,
                tries=state_before.tries,
                tried_at=state_before.tried_at,
                recovering=state_before.recovering or error_code in STORE_FAULTS,
                attempt=state_before.attempt,
            )
        )

    def _remember_refusal(self, refusal: Blocker, spares: Sequence[str]) -> None:
        supervisor = self._supervisor
        self._spares_were_refused = refusal.code == "no-spare"
        if refusal.code in NO_SPARE:
            supervisor.failed_on |= dict.fromkeys(spares, supervisor.ticks)
        elif refusal.code == "death-unproven":
            self._unproven = supervisor.ticks, refusal
        elif refusal.code == CANNOT_STAY:
            self._cannot_stay = refusal

    def _report_unseen_recovery(self, job: ClusterJob, outage: Outage) -> None:
        """Report a recovery whose command this runner did not see end: that of a runner that was killed, or a
        user's. The job's record tells most of what the command's report would.
        """
        from cw_snapshot.coordinator.recovery.reports import RecoverReport  # it imports gRPC

        supervisor = self._supervisor
        state = self._supervisor.state
        report = RecoverReport(
            job.id,
            recovered=True,
            lost_nodes=outage.nodes,
            snapshot=job.restored_from,
            incarnation=job.incarnation,
        )
        report.trees = [
            {"tree": tree, "from": outage.trees.get(str(tree), node), "to": node}
            for tree, node in enumerate(job.nodes)
        ]
        parts = _routes(report.trees)
        with dropping(CwError, ValueError):
            started_at = datetime.fromisoformat(outage.started).timestamp()
            restored_at = datetime.fromisoformat(job.started).timestamp()
            kept_until = max(started_at, snapshot_time(job.restored_from).timestamp())
            redone = round(max(0.0, outage.since - kept_until), 1)
            down = round(max(0.0, restored_at - outage.since), 1)
            report.redone_seconds = redone
            report.death_to_running_seconds = down
            state = replace(state, redone_seconds=redone, outage_seconds=down)
            parts += [f"down for at least {down:.1f} s", f"about {redone_text(redone, None)} of work to redo"]
        other_actors = "by its containers, or by hand" if job.in_containers else "by hand"
        parts.append("by an earlier runner's command, or by hand" if state.recovering else other_actors)
        supervisor.log(f"recovered from the snapshot {job.restored_from}: {'; '.join(parts)}")
        state = state.with_count("recover:ok") if state.recovering else state
        supervisor.report_success(state, _REASON, outage.evidence, "recover", asdict(report))

    def _report(
        self, state: HealingState, report: Mapping[str, Any], evidence: Sequence[str], waited: float
    ) -> None:
        """Log and announce a successful `recover` from its report.

        :param waited: the seconds from when the job was last seen alive until the command began.
        """
        supervisor = self._supervisor
        redone = report["redone_seconds"]
        steps = report["redone_steps"]
        outage_seconds = report["death_to_first_step_seconds"] or report["death_to_running_seconds"]
        qualifier = "at least " if report.get("death_timed_by") in ("command", "log") else ""
        if report.get("death_timed_by") == "command":  # the runner knew of the loss before the command did
            outage_seconds += waited
        state = replace(state, redone_seconds=redone, outage_seconds=outage_seconds)
        parts = merge_lines(f"{node} is dead ({proof})" for node, proof in report["proofs"].items())
        parts += _routes(report["trees"])
        parts.append(f"down for {qualifier}{outage_seconds:.1f} s")
        replay = report.get("same_step")
        if replay:
            steps_lost = replay["steps_lost"]
            counts = f"{steps_lost} steps lost, {replay['computed_steps']} computed again"
            parts.append(f"a rollback: {replay['reason']}" if steps_lost is None else counts)
        parts.append(f"{redone_text(redone, steps)} of work to redo")
        supervisor.lost = ()
        supervisor.log(
            f"recovered from the {report['level']} snapshot {report['snapshot']}: {'; '.join(parts)}"
        )
        supervisor.report_success(state, _REASON, evidence, "recover", report)


def _routes(trees: Sequence[Mapping[str, Any]]) -> list[str]:
    return merge_lines(
        dict.fromkeys(f"{tree['from']} -> {tree['to']}" for tree in trees if tree["from"] != tree["to"])
    )
