"""Runs `recover` for a job that has lost nodes: records the outage, chooses spares, and counts the tries.

A step that can't go on returns a `Blocker`, which becomes an alert.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.policy.config.model import RecoverConfig
from cw_snapshot.coordinator.policy.healing import decisions, targets
from cw_snapshot.coordinator.policy.healing.decisions import Blocker, HealingState
from cw_snapshot.coordinator.policy.healing.health_issues import HealthIssue
from cw_snapshot.coordinator.policy.healing.outages import (
    CANNOT_STAY,
    FILES_CHANGED,
    NO_CONTAINER,
    NO_PROOF,
    NO_REPOSITORY,
    NO_SPARE,
    STORE_FAULTS,
    Outage,
)
from cw_snapshot.coordinator.policy.healing.recovery_reports import NODE_LOSS, report_recovery
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.policy.healing.witnesses import WitnessWatch
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.recovery.wording import LOSS_CAUSES
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines

if TYPE_CHECKING:
    from cw_snapshot.coordinator.policy.healing.liveness import Liveness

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
_LONG_WAIT = 60.0
"""A wait of so many seconds for the next try needs an alert."""


@dataclass(frozen=True, slots=True)
class ObservedLoss:
    """What one poll has found of a job that has lost nodes."""

    job: ClusterJob
    liveness: Liveness
    gpu_faults: Sequence[HealthIssue]
    alive_at: float
    """When the job was last seen alive, on the monotonic clock."""

    @property
    def broken_nodes(self) -> list[str]:
        """The nodes that answer, but have a failed GPU."""
        return list(dict.fromkeys(fault.node for fault in self.gpu_faults))

    @property
    def broken_option(self) -> list[str]:
        return ["--broken", ",".join(self.broken_nodes)] if self.gpu_faults else []


class RecoveryTries:
    """The tries to recover one job."""

    def __init__(self, supervisor: JobSupervisor, witnesses: WitnessWatch) -> None:
        self._supervisor = supervisor
        self._witnesses = witnesses

        # Why `recover` has refused.
        self._unproven: tuple[float, Blocker] | None = None
        """When `recover` last gave up waiting for proof of death, and its reason."""
        self._spares_were_refused = False
        """Whether the last `recover` has found too few spares among those that it was given."""
        self._cannot_stay: Blocker | None = None
        """Why `recover` has refused the job's containers: they lack `cw-standby --stay`, which keeps a
        container for a rollback. Only new containers change that.
        """
        self._files_changed: Blocker | None = None
        """The refusal that names the job's changed files. Only a person can decide about those."""

    def forget_refusals(self) -> None:
        """Let the next loss get a new `recover`. Call this when the job runs again, or its record changes."""
        self._unproven = None
        self._cannot_stay = None
        self._files_changed = None

    async def handle_loss(self, loss: ObservedLoss, rules: RecoverConfig) -> Blocker | None:
        """Record the outage, and recover the job if allowed now. Otherwise report and return why not."""
        supervisor = self._supervisor
        job = loss.job
        evidence = await self._announce_loss(loss)
        outage = supervisor.state.outage or Outage(
            supervisor.context.now().wall_at(loss.alive_at), job.incarnation, job.started
        )
        state = replace(supervisor.state, outage=outage.with_loss(job.nodes, loss.liveness.lost, evidence))

        blocker = decisions.recovery_blocker(state, job.incarnation, rules, supervisor.ticks)
        if job.should_run is False and not supervisor.lost:
            blocker = Blocker("not-watched", "it had failed by itself before it lost its nodes")
            state = state.unwatched()
            supervisor.save_state(state)
        if loss.liveness.stop_unconfirmed:
            what = "a `take --stop` has died, and no node can say whether it has ended the job"
            fix = f"`cw-snapshot stop {job.id}`; then restore it, if it should run"
            blocker = Blocker("stop-unconfirmed", what, fix)
        elif self._files_changed:
            blocker = self._files_changed
        elif blocker is None:
            # The policy's limits allow a try. It is made once it is due, unless the last refusal still holds.
            supervisor.save_state(decisions.refresh_watch(state, supervisor.ticks))
            blocker = await self._recover_if_due(loss, evidence, rules)
            state = supervisor.state
        else:
            by_hand = " ".join(["cw-snapshot recover", job.id, *loss.broken_option])
            blocker = replace(blocker, message=f"{blocker.message}; `{by_hand}` does it by hand")
        if blocker is None:
            return None

        if state.outage:
            outage = state.outage.blocked(job.id, blocker.code, blocker.text, loss.broken_nodes)
            supervisor.save_state(replace(state, outage=outage))
        if supervisor.lost:
            supervisor.alert(NODE_LOSS, "not recovered", blocker, evidence)
        else:  # an old job is no reason to wake anybody
            supervisor.log_once(NODE_LOSS, f"not recovered ({blocker.code}): {blocker.text}")
            supervisor.clear_obstacles(NODE_LOSS)
        return blocker

    async def _announce_loss(self, loss: ObservedLoss) -> list[str]:
        """Log the loss of nodes and queue its event. Return the evidence: how each node was lost."""
        supervisor = self._supervisor
        job = loss.job
        down_nodes = [node for node in loss.liveness.lost if node not in loss.broken_nodes]
        lease_causes = await self._witnesses.explain(job, down_nodes)
        evidence = list(dict.fromkeys(lease_causes.values()))
        for node in down_nodes:
            if node not in lease_causes:
                cause = loss.liveness.causes.get(node, "silent")
                evidence.append(f"{node} {LOSS_CAUSES[cause]}")
        evidence += map(str, loss.gpu_faults)
        supervisor.log_once(
            "state", f"{'down' if lease_causes else 'lost nodes'}: {'; '.join(merge_lines(evidence))}"
        )
        supervisor.announce_loss(loss.liveness.lost, evidence)
        return evidence

    async def _recover_if_due(
        self, loss: ObservedLoss, evidence: Sequence[str], rules: RecoverConfig
    ) -> Blocker | None:
        """Run `recover`, unless it is too early or the last refusal still holds. Return what to report."""
        if self._supervisor.ticks < decisions.retry_at(self._supervisor.state):
            return self._unexplained_wait(loss.job)
        if self._cannot_stay:
            return self._cannot_stay
        refusal = await self._recheck_proof(loss)
        if refusal:
            return refusal
        return await self._recover(loss, evidence, rules)

    def _unexplained_wait(self, job: ClusterJob) -> Blocker | None:
        """Return why the job waits long for its next try, if no alert says so. Only the runner that has made
        the last try knows how that has ended.
        """
        supervisor = self._supervisor
        seconds = decisions.retry_at(supervisor.state) - supervisor.ticks
        if seconds < _LONG_WAIT or supervisor.obstacles:
            return None
        if supervisor.checker.is_locked(job.id):  # that try may still be at work
            return None
        what = f"try {supervisor.state.tries} has not brought it back, and the next is due in {seconds:.0f} s"
        return Blocker("interrupted", what, f"wait, or run `cw-snapshot recover {job.id}`")

    async def _recheck_proof(self, loss: ObservedLoss) -> Blocker | None:
        """Return why the last `recover` was refused, if it lacked a proof of death and there still is none.

        Another `recover` would hold the job while it waits, and so block a user's `recover --assume-dead`.
        """
        supervisor = self._supervisor
        job = loss.job
        if self._unproven:
            refused_at, refusal = self._unproven
            is_retry_due = job.lease and supervisor.ticks - refused_at > _PROOF_RETRY
            if not is_retry_due and await supervisor.in_thread(
                supervisor.checker.lacks_proof, job, loss.broken_nodes
            ):
                return refusal
        self._unproven = None
        return None

    def _command(self, loss: ObservedLoss, spares: Sequence[str], rules: RecoverConfig) -> list[str]:
        """Return the arguments of the `cw-snapshot` command that recovers the job."""
        supervisor = self._supervisor
        job = loss.job
        arguments = [
            "recover",
            job.id,
            "--json",
            "--proof-timeout",
            f"{job.lease + _PROOF_TIMEOUT:f}",
            *loss.broken_option,
        ]
        drains_source = supervisor.rules.migrate and supervisor.rules.migrate.drain_source
        if loss.gpu_faults and drains_source:
            arguments += ["--drain", str(loss.gpu_faults[0])]
        if spares:
            arguments += ["--spares", ",".join(spares), "--if-idle"]
        if job.in_containers and supervisor.rules.spares:
            arguments += ["--spares", ",".join(supervisor.rules.spares)]
        return [*arguments, "--files", rules.files] if rules.files else arguments

    async def _recover(
        self, loss: ObservedLoss, evidence: Sequence[str], rules: RecoverConfig
    ) -> Blocker | None:
        """Run `recover` once, and count its result. Return why it has failed, if that needs an alert.

        The try is taken back if the command had nothing to do, found the job busy, or was stopped by a cause
        that may go away.
        """
        supervisor = self._supervisor
        job = loss.job
        # A job in containers needs no spare nodes: `recover` finds the containers that wait for it.
        spares = list[str]()
        shortage = None
        if not job.in_containers:
            spares, shortage = await targets.choose_spares(supervisor, job, len(supervisor.lost))
        with targets.reserve(supervisor, spares):
            # A node that has rebooted needs no spare.
            if shortage and len(spares) < len(supervisor.lost):
                silent = await supervisor.in_thread(supervisor.checker.silent_nodes, job)
                if len(spares) < len({*silent, *loss.broken_nodes}):
                    return shortage
            arguments = self._command(loss, spares, rules)

            # The try is saved before it begins, so that it counts even if this runner dies.
            state_before = supervisor.state
            waited = supervisor.ticks - loss.alive_at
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

        supervisor.reset_log_and_obstacles("try", NODE_LOSS)
        state = replace(supervisor.state, tried_at=supervisor.ticks)
        if not recovered:
            supervisor.save_state(state.with_count("recover:failed"))
            if outcome.error != FILES_CHANGED:  # the spares are not at fault
                supervisor.failed_on |= dict.fromkeys(spares, supervisor.ticks)
            return blocker
        state = decisions.quarantine(state.with_count("recover:ok"), loss.broken_nodes, supervisor.ticks)
        report_recovery(supervisor, state, outcome.document, evidence, waited)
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
        elif refusal.code == FILES_CHANGED:
            self._files_changed = refusal
