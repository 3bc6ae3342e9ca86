"""`cw-snapshot recover`: after a node loss, restores all of a job's trees from one snapshot, with spares in
place of the lost nodes.

This file has the outer loop. One *try* is one run of `drive` (driver.py), which calls the steps of
`RecoverCommand`, and those of the `Effects` for processes or for containers. `RecoverCommand` also holds the
state that the steps share.

After its restore, a job with `--same-step` *replays*: it skips forward to the step at which the node died
(same_step.py). If that breaks, the job needs another try.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.connections.kept import KeptConnections
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.recovery.accounting import record_recovery
from cw_snapshot.coordinator.recovery.command.containers import ContainerEffects
from cw_snapshot.coordinator.recovery.command.party import RecoverCommand
from cw_snapshot.coordinator.recovery.command.party import RecoverRequest as RecoverRequest
from cw_snapshot.coordinator.recovery.command.processes import ProcessEffects, advice
from cw_snapshot.coordinator.recovery.decision import Action
from cw_snapshot.coordinator.recovery.driver import Effects, JobChangedError, drive
from cw_snapshot.coordinator.recovery.reports import RecoverReport
from cw_snapshot.coordinator.recovery.same_step import ReplayBrokenError, ReplayRefusedError


class Recovery:
    """One run of `cw-snapshot recover`. It begins anew when the job has changed, or a replay is given up."""

    def __init__(
        self,
        request: RecoverRequest,
        settings: Settings,
        cluster: Cluster,
        progress: ProgressSink,
        log: Callable[[str], None],
    ) -> None:
        self._connections = KeptConnections()
        self._command = RecoverCommand(request, settings, self._connections.serving(cluster), log)
        self._progress = progress
        self._effects: Effects | None = None

    def run(self) -> RecoverReport:
        """Recover the job, or in a dry run only plan the recovery, and return the report.

        :raises CwError: the job could not be recovered. It is safe to try again.
        """
        with closing(self._connections):
            return self._run()

    def _run(self) -> RecoverReport:
        command = self._command
        if command.request.plan_only:
            command.jobs.require_store(command.job)
            if self._try() is Action.DONE:
                command.timer.time_redone(command.latest.job, command.commits[0])
            return command.report
        # `recording` is an exit stack. It closes the operation's record, which a step opens.
        with audit.action(command.settings, "recover", job=command.job), command.recording:
            with command.jobs.restart_lock(command.job):
                self._try_until_done()
            report = command.report
            report.notes += command.refusals
            # Without a replay, the job's log tells when it has made its first step.
            if isinstance(self._effects, ProcessEffects) and self._effects.restored:
                command.phase("first-step")
                command.timer.await_first_step(self._effects.restored)
            if report.recovered and command.lost_job:
                durable = (
                    commit for commit in command.commits if command.level_of(commit.snapshot) == "durable"
                )
                newest_durable = next(durable, None)
                record_recovery(command.settings, command.lost_job, report, newest_durable, command.waited)
        return report

    def _try_until_done(self) -> None:
        command = self._command
        broken_replays: list[RecoverReport] = []
        while True:
            try:
                self._try()
                break
            except JobChangedError:
                command.timer.report = RecoverReport(
                    command.job, notes=["another command has changed the job"]
                )
            except ReplayBrokenError as error:
                broken_replays.append(command.report)
                command.timer.report = RecoverReport(command.job, operation=broken_replays[-1].operation)
                if not isinstance(error, ReplayRefusedError):  # the rollback gives that as its reason
                    command.report.notes.append(f"the same-step replay was given up: {error}")
            except InterruptedBySignalError as error:
                if not command.report.recovered:
                    error.fix = advice(error, command.job)
                raise
            if broken_replays:
                command.timer.keep_death(broken_replays[0])
        for earlier in reversed(broken_replays):
            command.report.add_earlier_try(earlier)

    def _try(self) -> Action:
        """Run the steps once. Return DONE, or NOTHING if the job needs no recovery."""
        command = self._command
        self._effects = None
        with command.held:  # releases the caches and spares that the steps acquire
            last_action = drive(command.job, command, self._effects_for)
        if last_action is Action.NOTHING:
            command.finish_without_loss()
        return last_action

    def _effects_for(self, kind: JobKind) -> Effects:
        if kind is JobKind.PROCESSES:
            self._effects = ProcessEffects(self._command, self._progress, self._has_loss)
        else:
            self._effects = ContainerEffects(self._command)
        return self._effects

    def _has_loss(self) -> bool:
        """Wait until the job's silent nodes answer or are proven dead, and return whether it is down."""
        command = self._command
        # SETTLE is the first action for a job that is proven to be down, and `drive` returns before doing it.
        return drive(command.job, command, self._effects_for, until=Action.SETTLE) is Action.SETTLE
