"""Saves one step of a Slurm job that is about to lose its nodes, and then sees to the job's requeue.

    cw-saver JOB STEP UID

The agent of the step's rank 0 starts this process, and starts another if it dies. It needs no policy runner.
The step's tasks follow `saves[STEP]` in the Slurm job's record (docs/internals/lifecycle.md).
"""

from __future__ import annotations

import logging
import math
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.cluster.slurm_steps import StepSurvey, survey_steps
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps, raise_descriptor_limit
from cw_snapshot.coordinator.policy.jobs.documents import cluster_documents
from cw_snapshot.coordinator.policy.jobs.state import JobStats, read_stats
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveState
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.requester import VIA
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import rule_for
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep
from cw_snapshot.coordinator.records.slurm.saves import (
    change_save,
    failure_of,
    leave_report,
    report_of,
    save_hold,
)
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.recovery.saving.unchanged_job import SaveOrder, SaveResult, save_unchanged_job
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.rules.connected_steps import JobLinks, stop_protecting
from cw_snapshot.coordinator.slurm.rules.notices import learn_terms
from cw_snapshot.coordinator.slurm.rules.requeueing import JobRequeuer
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_log = logging.getLogger("cw_snapshot.coordinator.slurm.node.saver")
_SIGNAL_SECONDS = 3.0
"""How long a saved step stays paused at most, until its tasks have their signal."""
_SIGNAL_POLL_SECONDS = 0.2
_AGENTS_RESTART_SECONDS = 2.5
"""How long a save waits for an agent that does not answer at its start."""
_REQUEUE_POLL_SECONDS = 1.0
_LAST_TRY_SECONDS = 60.0
"""For how long after the notice's deadline a requeue is still tried while Slurm or the store is away."""


class StepSaver:
    """Slurm's side of one step's save: the `SchedulerAdapter` of `save_unchanged_job`."""

    def __init__(
        self,
        settings: Settings,
        documents: SlurmDocuments,
        record: SlurmJobRecord,
        step: ProtectedStep,
        job: SqueueJob,
    ) -> None:
        if settings.cluster is None:
            raise NoClusterError()
        self._settings = settings
        self._cluster = Cluster.load(settings.cluster)
        self._documents = documents
        self._record = record
        self._step = step
        self._job = job
        self._save = record.saves[step.step]
        self._has_script_signal = record.has_script_signal
        self._log = partial(_log.info, "%s")
        self._requeuer = JobRequeuer(settings, documents, job, self._log)
        cluster_job = ClusterJobStore.of(settings).find(step.id)
        self._nodes = sorted(set(cluster_job.nodes)) if cluster_job else []

    def change_save(self, edit: Callable[[SaveState], SaveState]) -> SaveState:
        record = change_save(self._documents, self._record, self._step.step, edit, is_reported=True)
        self._has_script_signal = record.has_script_signal
        save = record.saves.get(self._step.step) if record.attempt == self._record.attempt else None
        # Without it, Slurm has requeued the job meanwhile.
        return save.state if save else self._save.state.given_up(OutcomeCause.LATE)

    def await_signal(self) -> None:
        with dropping(CwError):
            # A script's SIGTERM comes with the requeue. So does a step's, if the script's trap only exits.
            may_need_requeue = self._step.step == BATCH or self._has_script_signal
            give_up_at = runtime.monotonic() + _SIGNAL_SECONDS
            while runtime.monotonic() < give_up_at:
                if may_need_requeue:
                    self._requeuer.advance()
                if all(task["state"] in ("terminating", "exited") for task in self._survey().tasks):
                    return
                runtime.sleep(_SIGNAL_POLL_SECONDS)

    def _survey(self) -> StepSurvey:
        name = f"{self._record.number}.{self._step.step}"
        return survey_steps(self._cluster, {name: (self._record.uid, self._nodes)})[name]

    def _whole_survey(self) -> StepSurvey:
        # The job's exit is withheld meanwhile, which must not outlast a short grace time.
        seconds_left = self._save.state.notice.holds_until - runtime.time()
        give_up_at = runtime.monotonic() + min(_AGENTS_RESTART_SECONDS, seconds_left)
        survey = self._survey()
        while survey.silent and runtime.monotonic() < give_up_at:
            runtime.sleep(_SIGNAL_POLL_SECONDS)
            survey = self._survey()
        return survey

    def save(self) -> None:
        """Save the step, unless its save has ended already."""
        if self._save.awaits_hooks or not self._save.state.at_time(runtime.time()).is_open:
            return
        survey = self._whole_survey()
        if any(task["is_saved"] for task in survey.tasks):  # by an operator, or by a saver that has died
            self.change_save(partial(SaveState.durable, is_stopped=True))
            return

        # A silent node's task may have a handler. If its agent came back, the take would kill it unsignalled.
        if survey.silent:
            why = survey.why_silent
            edit = partial(SaveState.given_up, cause=OutcomeCause.TAKE_FAILED, evidence=why)
            change_save(self._documents, self._record, self._step.step, edit)
            return
        if self._gives_up_talking_steps():
            return

        has_handler = bool(self._job.preempted) and any(task.get("has_handler") for task in survey.tasks)
        # The stored deadline may have been corrected since.
        notice = replace(
            self._save.state.notice,
            has_handler=has_handler,
            deadline=math.inf,
            tmp_seconds=self._tmp_seconds(survey),
        )
        state = self.change_save(lambda stored: stored.with_notice(notice))
        stats = JobStats()
        with dropping(CwError):
            stats = read_stats(cluster_documents(self._settings), self._step.id)
        begun = runtime.time()
        work = (begun - (stats.safe_at or self._step.adopted)) * (self._job.gpus or self._step.size)
        cost = stats.save_cost()
        # The nodes that a job is moved off may be rebooted once they are empty, and their caches with them.
        is_moving = bool(self._record.move) and not self._job.preempted
        order = SaveOrder(
            self._step.id,
            state,
            replace(cost, prefers_caches=False) if cost and is_moving else cost,
            work,
            can_signal=survey.withholds_exits,
            nodes_stay=not is_moving and self._nodes_stay(),
        )
        result = save_unchanged_job(order, self, self._settings, self._log)

        self._log(
            f"{self._step.id}: {result.state.stage} {result.state.cause} {result.state.evidence}".rstrip()
        )
        with dropping(CwError):  # the requeue matters more
            report = report_of(self._record, self._step, begun, _document_of(result))
            awaits_upload = bool(result.report and result.report.awaits_upload)
            leave_report(self._documents, replace(report, awaits_upload=awaits_upload))

    def _tmp_seconds(self, survey: StepSurvey) -> float | None:
        # The runner's last look counts too, since Slurm may have deleted the files already.
        uses_tmp = self._step.uses_tmp or any(task.get("uses_tmp") for task in survey.tasks)
        fleet = self._documents.fleet() if self._job.preempted and uses_tmp else None
        return fleet.tmp_seconds if fleet else None

    def _nodes_stay(self) -> bool:
        with dropping(CwError):
            # Without a cache it makes no difference, and Slurm need not be asked.
            return bool(self._settings.cache_size) and slurm_preemption.nodes_stay(self._job)
        return False

    def _gives_up_talking_steps(self) -> bool:
        """Leave the job to Slurm if its steps can't be saved together. The runner may not have seen that."""
        record = self._record
        numbers = [number for step in record.running for number in step.numbers]
        links = JobLinks.ask(self._cluster, self._job, numbers)
        with dropping(CwError):
            self._documents.change_if_needed(record, links.enter_into)
        is_ending = self._job.preempted or record.warned_at
        evidence = links.why_apart(record, runtime.time()) if is_ending else ""
        if evidence:
            self.change_save(lambda state: state.given_up(OutcomeCause.UNPROTECTED, f"its {evidence}"))
            stop_protecting(self._documents, ClusterJobStore.of(self._settings), record, evidence)
        return bool(evidence)

    def requeue(self) -> None:
        """Return once the job is requeued, or is left to Slurm."""
        while runtime.time() < self._save.state.notice.deadline + _LAST_TRY_SECONDS:
            with dropping(CwError):
                is_done = self._requeuer.advance()
                if is_done:
                    return
            # With a short grace time, the last chance for a requeue is shorter than a poll.
            until_last_chance = self._save.state.notice.requeues_by - runtime.time()
            is_near = 0 < until_last_chance < _REQUEUE_POLL_SECONDS
            runtime.sleep(until_last_chance if is_near else _REQUEUE_POLL_SECONDS)


def _document_of(result: SaveResult) -> dict[str, Any]:
    """Return what `take --json` would have printed."""
    if result.report:
        return result.report.to_json()
    state = result.state
    if result.error and state.cause in (OutcomeCause.TAKE_FAILED, ""):
        return {"code": result.error.code, "message": result.error.message, "evidence": result.error.evidence}
    return failure_of(state)


def main(number: int, step: str, uid: int) -> None:
    settings = load_settings(os.environ, {})
    documents = SlurmDocuments(open_store(settings))
    with documents.store.hold(save_hold(number, step)):
        fleet = documents.fleet()
        record = documents.find(number, uid)
        job = slurm_queue.single_job(number)
        if not (fleet and record and job) or job.attempt != record.attempt:
            return
        rule = rule_for(fleet.rules, job.partition, job.account, job.user)
        protected_step = record.running_step(step)
        if not (rule and rule.save and protected_step) or step not in record.saves:
            return

        with dropping(CwError):  # the save can't wait, and the requeue asks again
            record = learn_terms(documents, record, job)
            is_for_preemption = any(save.reason == OutcomeCause.PREEMPTION for save in record.saves.values())
            if job.preempted and not is_for_preemption and slurm_preemption.terms_of(job) is None:
                job = replace(job, preempted=0)  # it was only suspended
        if step not in record.saves:  # it has been requeued meanwhile
            return

        settings = replace(rule.save.applied_to(settings), repository=fleet.repository or settings.repository)
        saver = StepSaver(settings, documents, record, protected_step, job)
        saver.save()
        saver.requeue()


if __name__ == "__main__":
    forbid_core_dumps()
    set_up_logging("saver")
    raise_descriptor_limit()
    os.environ[VIA] = "policy"
    try:
        main(number=int(sys.argv[1]), step=sys.argv[2], uid=int(sys.argv[3]))
    except CwError as failure:  # the agent starts another
        _log.warning("Slurm job %s: %s", sys.argv[1], failure.message)
