"""What `on_begin.py` does for a job of `sbatch --snapshot-from`: it inherits saved steps, or it fails.
A job of `--no-requeue` fails alike.
"""

from __future__ import annotations

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.records.slurm.claims import successor_of
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import INHERITED
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.node.caller import CallingTask
from cw_snapshot.coordinator.slurm.node.task_facts import has_no_second_start
from cw_snapshot.coordinator.slurm.rules.attempts import is_of_another_job, new_record
from cw_snapshot.coordinator.slurm.rules.rebuilding import with_fleet_repository
from cw_snapshot.coordinator.slurm.rules.refusals import (
    FAILS,
    end_script,
    refusal_line,
    refuse,
    what_to_resume,
    why_refused,
)
from cw_snapshot.coordinator.slurm.rules.taking_over import RequestRefusedError, StillEndingError, take_over
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH


def request_of(caller: CallingTask) -> str:
    """Return the job's `--snapshot-from`; empty without one."""
    text = environment_of(caller.peer.pid).get("SLURM_CW_SNAPSHOT_FROM", "")
    return text.encode(errors="replace").decode()


def answer_without_record(caller: CallingTask) -> str:
    """Return the answer to a task of a requeued job that has no saved work, as far as the store knows."""
    request = request_of(caller) or str(caller.step.job) * has_no_second_start(
        environment_of(caller.peer.pid)
    )
    return (
        f"{FAILS} {refusal_line(request, 'the cluster store has no record of it')}" if request else "start -"
    )


def inherit(caller: CallingTask, job: SqueueJob, request: str, seconds_left: int) -> SlurmJobRecord | str:
    """Return the job's new record with the requested steps, or else the answer to its script."""
    documents = caller.documents
    repository = open_repository(with_fleet_repository(caller.settings, documents))
    try:
        record = take_over(documents, repository, job, request, environment_of(caller.peer.pid))
    except RequestRefusedError as error:
        if isinstance(error, StillEndingError) and seconds_left > 0:
            return "wait"
        record = _store(caller, job, new_record(job))
        return f"{FAILS} {refuse(documents, record, request, StartAnew(error.cause, error.why))}"
    record.continues = caller.facts.choice == "continue"
    return _store(caller, job, record)


def _store(caller: CallingTask, job: SqueueJob, record: SlurmJobRecord) -> SlurmJobRecord:
    """The runner may have made an empty record, or not yet have seen the end of an earlier job's."""

    def edit(stored: SlurmJobRecord | None) -> SlurmJobRecord:
        if stored and stored.steps and is_of_another_job(stored, job):
            caller.documents.keep_until_expiry(stored, runtime.time())
        return record

    return caller.documents.rewrite(job.number, edit) or record


def refuse_script(caller: CallingTask, record: SlurmJobRecord, job: SqueueJob) -> str:
    """Return the answer to a script that must not run; empty for any other."""
    successor = successor_of(caller.documents.store, record)
    if successor:  # also for a job without the option: both would work in the same folders
        why = (
            f"job {successor} has taken over its work, and `sbatch --snapshot-from={successor}` resumes that"
        )
        objection: StartAnew | None = StartAnew(OutcomeCause.OWN_RESTART, why)
    else:
        objection = why_refused(record, BATCH)
    if not objection and record.must_resume and not record.resumable:
        objection = StartAnew(OutcomeCause.OWN_END, "it was requeued, and has no saved step left")
    return f"{FAILS} {refuse(caller.documents, record, job.name, objection)}" if objection else ""


def refuse_step(caller: CallingTask, record: SlurmJobRecord, seconds_left: int) -> str:
    """Return the answer to a task that must not start from the top; empty for any other.

    The batch script is killed first. It would take the step's failure for its end, and run its next line.
    """
    objection = why_refused(record, caller.step.step)
    if not objection:
        return ""
    request = what_to_resume(record)
    if caller.step.step == BATCH and not caller.facts.container:
        return f"{FAILS} {refuse(caller.documents, record, request, objection)}"
    if record.is_refused:
        return FAILS
    if caller.facts.rank and seconds_left >= 0:
        return "wait"
    job = slurm_queue.single_job(record.number)
    if not (job and job.runs and job.attempt == record.attempt and caller.settings.cluster):
        return "wait"
    line = refusal_line(request, objection.why)
    is_ended = end_script(Cluster.load(caller.settings.cluster), job, line)
    refuse(caller.documents, record, request, objection)
    return "wait" if is_ended else f"{FAILS} {line}"


def first_name(record: SlurmJobRecord) -> str:
    """Return `NUMBER[,ARRAY,TASK]`, under which the script runs; empty for a job without the option."""
    if record.inherited is None:
        return ""
    first = record.inherited.first_job
    return ",".join([str(first.number), *(first.name.split("_") if "_" in first.name else ())])


def start_script(record: SlurmJobRecord, steps: str) -> str:
    """Return the answer `start-as NAME STEPS [LINE]`; empty for a job without the option."""
    if record.inherited is None:
        return ""
    first = record.inherited.first_job
    name = first_name(record)
    if all(step.attempt != INHERITED for step in record.unfinished):  # an earlier attempt has resumed them
        return f"start-as {name} {steps}"
    numbers = f"$SLURM_JOB_ID stays {first.number}, and this job's is in $SLURM_CW_SNAPSHOT_JOB_ID"
    return f"start-as {name} {steps} resuming {record.inherited.snapshot}. {numbers}"
