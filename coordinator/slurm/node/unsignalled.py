"""Saves this node's batch scripts without steps at a preemption, while no policy runner leads.

Slurm signals only steps at the start of the grace time, so nothing tells such a script's wrapper. Usually the
runner sees the preemption, with one request for the whole cluster. Without it, each node asks for its own.

The same loop notices a container that a task has started after its adoption, of which Slurm says nothing.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Mapping
from concurrent.futures import Future
from functools import partial

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.leader import current_leader
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import rule_for
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.node.saver_start import start_saver
from cw_snapshot.coordinator.slurm.node.tasks import is_unadopted, later_container, steps_by_daemon
from cw_snapshot.coordinator.slurm.rules.attempts import AttemptTracker
from cw_snapshot.coordinator.slurm.rules.notices import ask_for_saves
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH, SlurmStepId, uid_of

_log = logging.getLogger(__name__)
_LOOK_SECONDS = 10.0
_SCRIPT_ID = re.compile(rf"slurm-.*-[0-9]+\.{BATCH}(-[0-9]+)?")
_JOB_NAME = re.compile(r"[0-9]+(_[0-9]+)?")


def watch_scripts(settings: Settings) -> None:
    """Work until this process ends."""
    checks: dict[int, Future[None]] = {}
    while True:
        runtime.sleep(_LOOK_SECONDS)
        with dropping(CwError, OSError):
            trees = tree_store(settings.state_dir, 0)
            running = trees.all_running() if trees.state_dir.exists() else []
            save_preempted(
                settings, {view.record.id: view.record.labels.get(JOB_LABEL, "") for view in running}
            )
        # Each step has a thread, since one may hang on its user's files.
        checks = {daemon: check for daemon, check in checks.items() if not check.done()}
        for daemon, step in steps_by_daemon().items():
            if daemon not in checks:
                checks[daemon] = runtime.in_background(partial(_notice_container, settings, daemon, step))


def _notice_container(settings: Settings, daemon: int, step: SlurmStepId) -> None:
    with dropping(CwError, OSError):  # also if the step has ended
        reaper = later_container(daemon)
        if reaper:
            _give_up_for_container(settings, step, reaper)


def _give_up_for_container(settings: Settings, step_id: SlurmStepId, reaper: int) -> None:
    """Stop protecting what a task did before its present container, so that the runner adopts that."""
    documents = SlurmDocuments(open_store(settings))
    record = documents.find(step_id.job, uid_of(reaper))
    step = record.running_step(step_id.step) if record and not record.saves else None
    # Look in this order: a task is marked before its step is recorded.
    if record and step and is_unadopted(reaper):
        _log.info("Slurm step %s has started a container, which replaces %s", step_id, step.id)
        AttemptTracker(documents, settings, _log.info).stop([step])
        documents.change(record, lambda stored: stored.end_step(step.id, "abandoned"))


def save_preempted(settings: Settings, job_ids: Mapping[str, str]) -> None:
    """Start the saves of those among these jobs of ours that are preempted scripts, unless a runner will.

    :param job_ids: each with the name of its Slurm job. After `--snapshot-from`, the id has another's number.
    """
    scripts = (name for job, name in job_ids.items() if _SCRIPT_ID.fullmatch(job))
    numbers = [name for name in scripts if _JOB_NAME.fullmatch(name)]
    if not numbers:
        return
    documents = SlurmDocuments(open_store(settings))
    if current_leader(documents.store):
        return
    for job in slurm_queue.active_jobs(f"--jobs={','.join(numbers)}"):
        if job.runs and job.preempted:
            _save(settings, documents, job, job_ids)


def _save(settings: Settings, documents: SlurmDocuments, job: SqueueJob, job_ids: Collection[str]) -> None:
    fleet = documents.fleet()
    record = documents.find(job.number, job.uid)
    if not (fleet and record) or record.attempt != job.attempt or record.save == "failed":
        return
    step = record.running_step(BATCH) if job.may_requeue or record.resumes_or_fails else None
    rule = rule_for(fleet.rules, job.partition, job.account, job.user)
    is_protected = step and step.id in job_ids and BATCH not in record.reasons
    if is_protected and rule and rule.mode == "protect" and rule.save:
        terms = None
        with dropping(SlurmRefusedError):  # the saver asks again
            terms = slurm_preemption.terms_of(job)
            if terms is None:  # it was only suspended
                return
        ask_for_saves(documents, record, job, [BATCH], rule, terms)
        start_saver("", settings, {"number": job.number, "step": BATCH, "uid": job.uid})
