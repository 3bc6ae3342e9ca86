"""Fails a job of `sbatch --snapshot-from` or `--no-requeue` wherever another job would start from the top.
That is counted here, and the line for the job's output is made here. Its saved work stays, so a requeue tries
again.
"""

from __future__ import annotations

import logging

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.protocol.lifecycle.way_back import refusal_text
from cw_snapshot.coordinator.protocol.messages.slurm import SLURM_TELL, TellScriptQuestion
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments, name_of
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)
FAILS = "finished 256"
"""The answer at which a wrapper exits with 1."""


def why_refused(record: SlurmJobRecord, number: str) -> StartAnew | None:
    """Return why the job must fail in place of starting this step's tasks; None if they may start."""
    replaced = record.replaced_by(number) if record.must_resume else []
    if not replaced:
        return None
    if replaced[0].anew_cause:
        return StartAnew(OutcomeCause(replaced[0].anew_cause), replaced[0].anew_why)
    return StartAnew(OutcomeCause(record.starts[number].cause), record.starts[number].why)


def what_to_resume(record: SlurmJobRecord) -> str:
    return record.inherited.request if record.inherited else name_of(record)


def refusal_line(request: str, why: str) -> str:
    """Both texts may come from the job's user, or have names of files."""
    return "".join(filter(str.isprintable, " ".join(refusal_text(request, why).split())))


def refuse(documents: SlurmDocuments, record: SlurmJobRecord, request: str, objection: StartAnew) -> str:
    """Record and count that this attempt fails, and return the line. May be repeated."""
    _log.info("Slurm job %s is not resumed, and fails: %s", name_of(record), objection.why)
    documents.change(record, lambda stored: setattr(stored, "is_refused", True))
    occasion = f"{record.started:.0f}"
    name = f"Slurm job {name_of(record)}"
    counted = CountedOutcome(name, occasion, JobOutcome.NOT_RESUMED, objection.cause, runtime.time())
    count_outcome(documents.store, counted)
    return refusal_line(request, objection.why)


def end_script(cluster: Cluster, job: SqueueJob, line: str) -> bool:
    """Write the line to the job's output, and kill its batch script. Return whether that was done."""
    if job.batch_host not in cluster.nodes:
        return False
    question = TellScriptQuestion(number=job.number, uid=job.uid, line=line, kills=True)
    with cluster.connect([job.batch_host]) as clients:
        request = {job.batch_host: (clients[job.batch_host], question)}
        answer = ask_each(SLURM_TELL, request, ANSWER_TIME)[job.batch_host]
    return not isinstance(answer, CwError) and answer["has_script"]
