"""Gives up saved work for tasks that have started from the top without an agent's answer.

Their wrappers have waited in vain, were not told to ask, or are missing. `slurm/node/on_begin.py` does the
same for the tasks that get an answer. A job that must resume is ended instead.
"""

from __future__ import annotations

from functools import partial

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_each
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME, StepSurvey
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.protocol.messages.slurm import SLURM_TELL, TellScriptQuestion
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, step_digests
from cw_snapshot.coordinator.records.slurm.record_parts import StepStartDecision
from cw_snapshot.coordinator.records.slurm.starts_anew import (
    give_up_saved_work,
    line_for_start,
    rule_out_passed_work,
)
from cw_snapshot.coordinator.records.slurm.step_matching import awaits_steps, lookalike
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.rules.refusals import (
    end_script,
    refusal_line,
    refuse,
    what_to_resume,
    why_refused,
)
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_NO_ANSWER = StartAnew(
    OutcomeCause.NOT_RESUMED_IN_TIME, "the node's agent or the cluster store has not answered"
)


def note_start(
    documents: SlurmDocuments,
    cluster: Cluster,
    job: SqueueJob,
    record: SlurmJobRecord,
    number: str,
    survey: StepSurvey,
) -> SlurmJobRecord:
    """Act on a step whose tasks were all seen to run from the top, and return the record."""
    if not (record.resumable or record.ruled_out):
        return record
    saved_id = ""
    was_to_ask = number in (BATCH, *record.waiting_numbers)
    if not survey.tasks:
        anew = StartAnew(OutcomeCause.CHANGED, f"step {number} runs without protection")
    elif record.awaited_container(number):
        anew = StartAnew(OutcomeCause.CHANGED, f"step {number} has started another container than before")
    elif was_to_ask:
        anew = _NO_ANSWER
    else:
        task = survey.tasks[0]
        digests = step_digests(number, task["folder"], task["command"], job.nodes)
        saved_id = lookalike(record, task["size"], digests, task["variables"])
        anew = StartAnew(OutcomeCause.CHANGED, f"step {number} had another number before the requeue")

    def decide(stored: SlurmJobRecord) -> None:
        key = stored.start_key(number)
        members = (member for step in stored.resumable for member in step.members)
        replaced_id = saved_id or next((member.id for member in members if member.step == number), "")
        if replaced_id or any(step.step == number for step in stored.resumable):
            stored.starts.setdefault(key, StepStartDecision("waiting", replaced_id))
        if key in stored.starts:
            if stored.starts[key].outcome == "restoring":  # no tree runs in a task that has started
                stored.starts[key].outcome = "waiting"
            stored.start_anew(key, anew.why, anew.cause)

    record = documents.change_if_needed(record, decide)
    # A wrapper that waits in vain writes the line itself.
    key = record.start_key(number)
    return _give_up(documents, cluster, job, record, key, has_line=anew is _NO_ANSWER)


def note_adoption(
    documents: SlurmDocuments, cluster: Cluster, job: SqueueJob, record: SlurmJobRecord
) -> SlurmJobRecord:
    """Give up the saved steps whose place a new one has taken under another number. Return the record."""
    if not record.resumable or awaits_steps(record):
        return record
    record = rule_out_passed_work(documents, record)
    return _give_up(documents, cluster, job, record, BATCH, has_line=False)


def note_unprotected_attempt(
    documents: SlurmDocuments, cluster: Cluster, job: SqueueJob, record: SlurmJobRecord, *, is_off: bool
) -> SlurmJobRecord:
    """Act on a job that runs without wrappers, since its policy no longer protects it. Return the record."""
    rule_out = partial(SlurmJobRecord.rule_out_saved_steps, is_switched_off=is_off)
    record = documents.change_if_needed(record, rule_out)
    return _give_up(documents, cluster, job, record, BATCH, has_line=False)


def _give_up(
    documents: SlurmDocuments,
    cluster: Cluster,
    job: SqueueJob,
    record: SlurmJobRecord,
    number: str,
    *,
    has_line: bool,
) -> SlurmJobRecord:
    if not record.replaced_by(number):
        return record
    objection = why_refused(record, number)
    if objection:
        asked = what_to_resume(record)
        if not record.is_refused and end_script(cluster, job, refusal_line(asked, objection.why)):
            refuse(documents, record, asked, objection)
        return record
    if not has_line and job.batch_host in cluster.nodes:
        line = line_for_start(record, number)
        question = TellScriptQuestion(number=job.number, uid=job.uid, line=line, kills=False)
        with cluster.connect([job.batch_host]) as clients:
            request = {job.batch_host: (clients[job.batch_host], question)}
            answer = ask_each(SLURM_TELL, request, ANSWER_TIME)[job.batch_host]
        if number == BATCH and not isinstance(answer, CwError) and not answer["has_script"]:
            return record  # its prolog still runs
    return give_up_saved_work(documents, record, number)
