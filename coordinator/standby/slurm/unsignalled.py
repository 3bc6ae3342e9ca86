"""Saves this node's batch scripts without steps at a preemption, while no policy runner leads.

Slurm signals only steps at the start of the grace time, so nothing tells such a script's wrapper. Usually the
runner sees the preemption, with one request for the whole cluster. Without it, each node asks for its own.
"""

from __future__ import annotations

import re

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.slurm.notices import ask_for_saves
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.coordinator.records.leader import current_leader
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import rule_for
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.standby.slurm.saver_start import start_saver
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_LOOK_SECONDS = 10.0
_SCRIPT_ID = re.compile(rf"slurm-.*-([0-9]+)\.{BATCH}(-[0-9]+)?")


def watch_scripts(settings: Settings) -> None:
    """Work until this process ends."""
    while True:
        runtime.sleep(_LOOK_SECONDS)
        with dropping(CwError, OSError):
            trees = tree_store(settings.state_dir, 0)
            running = trees.all_running() if trees.state_dir.exists() else []
            save_preempted(settings, [view.record.id for view in running])


def save_preempted(settings: Settings, job_ids: list[str]) -> None:
    """Start the saves of those among these jobs of ours that are preempted scripts, unless a runner will."""
    numbers = [match[1] for match in map(_SCRIPT_ID.fullmatch, job_ids) if match]
    if not numbers:
        return
    documents = SlurmDocuments(open_store(settings))
    if current_leader(documents.store):
        return
    for job in slurm_queue.active_jobs(f"--jobs={','.join(numbers)}"):
        if job.runs and job.preempted and job.may_requeue:
            _save(settings, documents, job, job_ids)


def _save(settings: Settings, documents: SlurmDocuments, job: SqueueJob, job_ids: list[str]) -> None:
    fleet = documents.fleet()
    record = documents.find(job.number, job.uid)
    if not (fleet and record) or record.attempt != job.attempt or record.save == "failed":
        return
    step = record.running_step(BATCH)
    rule = rule_for(fleet.rules, job.partition, job.account, job.user)
    is_protected = step and step.id in job_ids and BATCH not in record.reasons
    if is_protected and rule and rule.mode == "protect" and rule.save:
        ask_for_saves(documents, record, job, [BATCH], rule, slurm_preemption.terms_of(job))
        start_saver("", settings, {"number": job.number, "step": BATCH, "uid": job.uid})
