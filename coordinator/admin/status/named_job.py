"""Explains why a scheduler's name leads to nothing that runs, or to nothing at all.

Slurm is asked about this one job, and only once a command has failed.
"""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.fleet.reasons import KUBERNETES_TEXTS, SLURM_TEXTS, ReasonTexts
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRunRecord
from cw_snapshot.coordinator.records.leader import current_leader
from cw_snapshot.coordinator.records.names.advice import how_to_resume
from cw_snapshot.coordinator.records.names.parsing import SchedulerName, SlurmName
from cw_snapshot.coordinator.records.names.resolver import NamedJob
from cw_snapshot.coordinator.records.names.selection import NoStepRunsError, typed_name
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers import slurm_client, slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.rules.view import SlurmFacts, view_of
from cw_snapshot.errors import CwError, ExitCode

_NOT_ADOPTED = "has only just started, and is not protected yet"
_TRY_AGAIN = "try again in a few seconds"
_BY_HAND = ". If it calls cw-snapshot itself, name it by the id that `cw-snapshot ps` lists"


class JobNotProtectedError(CwError):
    """Job {job} is not protected: {reason}.

    Fix: {fix}.
    """

    code = "job-not-protected"
    exit_code = ExitCode.NOT_FOUND


def why_nothing_runs(
    name: SchedulerName, job: NamedJob | None, settings: Settings, owner: str | None
) -> CwError | None:
    """Return the error for a name without a running part; None for an unknown number if no Slurm answers.

    :param job: what the resolver has found.
    :param owner: say nothing of the jobs of all others.
    """
    if isinstance(name, SlurmName):
        return _under_slurm(name, job, settings, owner)
    if job and job.run:
        return _ended(job) if job.has_ended and job.parts else _of_run(job.name, job.run)
    return _unknown(
        f"There is no protected job {name} in the namespace {name.namespace}.",
        "name its namespace with -n. `cw-snapshot cluster status` lists the running jobs by their names, "
        "with the reason for each that is not protected.",
    )


def _unknown(message: str, fix: str) -> CwError:
    error = JobNotFoundError(job="")
    error.message = message
    error.fix = fix
    return error


def _ended(job: NamedJob) -> CwError:
    resume = how_to_resume(job.name, is_slurm=job.run is None)
    fix = f"`cw-snapshot list {typed_name(job)}` shows its snapshots; {resume}"
    return NoStepRunsError(job=job.name, state="has ended", fix=fix)


def _unprotected(job: str, reason: UnprotectedReason, texts: ReasonTexts) -> CwError:
    text, fix = texts.get(reason.code, (reason.code, "see `cw-snapshot cluster status`"))
    if reason.code in ("own-wrapper", "not-selected"):
        fix += _BY_HAND
    return JobNotProtectedError(job=job, reason=text, fix=fix, evidence=list(filter(None, [reason.evidence])))


def _of_run(job: str, record: PodRunRecord) -> CwError:
    obstacle = record.generation.obstacle
    reason = record.reason or (UnprotectedReason("not-adopted", obstacle) if obstacle else None)
    if reason:
        return _unprotected(job, reason, KUBERNETES_TEXTS)
    return NoStepRunsError(job=job, state=_NOT_ADOPTED, fix=f"{_TRY_AGAIN}, once all its pods run")


def _under_slurm(
    name: SlurmName, job: NamedJob | None, settings: Settings, owner: str | None
) -> CwError | None:
    documents = SlurmDocuments(open_store(settings))
    fleet = documents.fleet()
    if not (job or (fleet and fleet.rules) or (settings.ask_slurm and slurm_queue.is_configured())):
        return None
    try:
        queued = slurm_queue.job_named(name.job)
    except slurm_client.SlurmRefusedError as error:
        if job is None:
            return None
        return _ended(job) if job.has_ended else error
    if queued and owner not in (None, of_uid(queued.uid)):
        queued = None
    if queued and queued.runs:
        return _of_running(name, queued, documents, fleet or FleetDocument())
    if queued and not (slurm_queue.has_ended(queued.state) or queued.state == "COMPLETING"):
        state = f"does not run: its state is {queued.state}"
        return NoStepRunsError(job=name, state=state, fix="wait until `squeue` shows it as running")
    if job and job.parts:
        return _ended(job)
    yours = " of yours" if owner else ""
    return _unknown(
        f"Slurm runs no job {name}{yours}, and none that has ended has snapshots.",
        "`squeue` shows the jobs' numbers. `cw-snapshot list` shows all snapshots that have not expired.",
    )


def _of_running(
    name: SlurmName, queued: SqueueJob, documents: SlurmDocuments, fleet: FleetDocument
) -> CwError:
    record = documents.find(queued.number, queued.uid)
    if record and name.step in record.reasons:
        return _unprotected(str(name), record.reasons[name.step], SLURM_TEXTS)
    if record and name.step and record.running:
        steps = ", ".join(f"{queued.name}.{step.numbers[0]}" for step in record.running)
        return NoStepRunsError(job=name, state="is no protected step that runs", fix=f"name one of {steps}")
    if record and record.resumable:
        return NoStepRunsError(job=name, state="has yet to resume its saved work", fix="wait until it has")
    has_runner = True
    with dropping(CwError):
        has_runner = not fleet.rules or bool(current_leader(documents.store))
    facts = SlurmFacts([queued], fleet, {record.number: record} if record else {})
    (verdict,) = view_of(facts, [], runtime.time(), has_runner=has_runner).jobs
    if verdict.code in ("", "too-young"):
        return NoStepRunsError(job=name, state=_NOT_ADOPTED, fix=_TRY_AGAIN)
    return _unprotected(str(name), UnprotectedReason(verdict.code, verdict.evidence), SLURM_TEXTS)
