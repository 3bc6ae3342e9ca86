"""The one place in which a Slurm job's saved work is given up: when tasks start from the top instead (P18).

It is counted here, and the line for the job's output is made here, with the cause and the way back.
"""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import REFUSED_AGAIN, JobOutcome, OutcomeCause
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments, name_of
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.sbatch_line import SbatchSubmission, sbatch_command
from cw_snapshot.coordinator.records.slurm.step_matching import passed_by
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH


def give_up_saved_work(documents: SlurmDocuments, record: SlurmJobRecord, number: str) -> SlurmJobRecord:
    """Give up and count what the step replaces whose tasks start now. Return the record. May be repeated."""
    if record.replaced_by(number):
        record = documents.change(record, lambda stored: stored.give_up(number))
        count_starts_anew(documents.store, record)
    return record


def rule_out_passed_work(documents: SlurmDocuments, record: SlurmJobRecord) -> SlurmJobRecord:
    """Rule out the saved steps that the job has passed by, once none can come any more. Return the record."""
    return documents.change_if_needed(record, lambda stored: stored.rule_out_passed_steps(passed_by(stored)))


def give_up_at_end(documents: SlurmDocuments, record: SlurmJobRecord) -> tuple[SlurmJobRecord, str]:
    """Give up and count what an ending job has passed by. Return the record, and the line if there is one."""
    if record.must_resume or not passed_by(record):
        return record, ""
    record = rule_out_passed_work(documents, record)
    line = f"the job has run from the top, because {record.why_anew}" if record.ruled_out else ""
    return give_up_saved_work(documents, record, BATCH), line


def count_starts_anew(store: ClusterStore, record: SlurmJobRecord) -> None:
    """Count each saved step that this attempt has given up. May be repeated, as after a writer has died."""
    for step in record.given_up:
        counted = CountedOutcome(
            step.id, record.occasion, JobOutcome.STARTED_ANEW, step.anew_cause, runtime.time()
        )
        count_outcome(store, counted)


def line_for_start(record: SlurmJobRecord, number: str, submission: SbatchSubmission | None = None) -> str:
    """Return the line for a step whose tasks start now; empty if that costs no saved work."""
    start = record.starts.get(number)
    whys = [record.why_anew if number == BATCH else "", start.why if start else ""]
    why = " ".join("; ".join(filter(None, whys)).split())
    if not why:
        return ""
    why = "".join(filter(str.isprintable, why))  # it may have names of files
    causes = {step.id: step.anew_cause for step in record.given_up}
    causes |= {step.id: step.anew_cause or record.starts[number].cause for step in record.replaced_by(number)}
    return f"starting from the top, because {why}; snapshots are kept{_way_back(record, causes, submission)}"


def _way_back(record: SlurmJobRecord, causes: Mapping[str, str], submission: SbatchSubmission | None) -> str:
    """Return the end of the line for the job's owner; empty if there is no snapshot to go back to.

    :param causes: by the ids of the steps. The job's number would name the snapshots of its new start.
    """
    steps = [
        step for step, cause in causes.items() if cause not in (OutcomeCause.NO_SNAPSHOT, *REFUSED_AGAIN)
    ]
    if not steps:
        return ""
    condition = ", once that change is undone" if OutcomeCause.CHANGED in causes.values() else ""
    commands = f"scancel {name_of(record)}; {sbatch_command(record, submission, request=steps[0])}"
    return f". To go back to the last one{condition}: {commands}"
