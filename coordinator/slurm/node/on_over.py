"""Tells the owner of a job that ends unfinished how to resume it, while its batch script still has the
job's output. A script that has never reached the step that it was to resume fails.
"""

from __future__ import annotations

from functools import partial

from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.job_output import tell_job
from cw_snapshot.coordinator.policy.config.model import KEPT
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.start import StartAnew
from cw_snapshot.coordinator.protocol.lifecycle.way_back import unfinished_text
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.coordinator.records.names.parsing import SlurmName
from cw_snapshot.coordinator.records.names.resolver import resolve_slurm
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.sbatch_line import sbatch_command
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.slurm.node.caller import CallingTask, SingleFlightCache
from cw_snapshot.coordinator.slurm.node.tasks import submission_of
from cw_snapshot.coordinator.slurm.rules.rebuilding import with_fleet_repository
from cw_snapshot.coordinator.slurm.rules.refusals import FAILS, refuse, what_to_resume
from cw_snapshot.coordinator.slurm.rules.taking_over import good_snapshots
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH
from cw_snapshot.storage.catalog.pins import is_pinned
from cw_snapshot.storage.catalog.retention_candidates import is_by_policy

_REPOSITORY_SECONDS = 10.0
"""The script's wrapper waits a little longer."""
_SRUN_SECONDS = 1.0
_SRUN_POLL_SECONDS = 0.02
_TOLD_FOR = 3600.0
"""A script may end this long after its SIGTERM, and gets no second line."""
_told = SingleFlightCache[None]()


def answer(caller: CallingTask, wait_status: int) -> str:
    """Return `pass`, or `finished STATUS` if the script is to end with that status in place of its own."""
    record = _current_record(caller)
    if record is None:
        return "pass"
    if caller.facts.state == "terminating" and record.save == "saved":
        _await_sruns(caller.peer.pid)
    return _judge_end(caller, record, wait_status)


def _judge_end(caller: CallingTask, record: SlurmJobRecord, wait_status: int) -> str:
    is_signalled = caller.facts.state == "terminating"
    missed = [step for step in record.resumable if step not in record.resumed_steps.values()]
    # A script that succeeds may leave a step running in the background.
    has_failed = wait_status or is_signalled or any(step.has_failed for step in record.left_unfinished)
    is_unfinished = bool((has_failed or _may_expect_requeue(record)) and record.left_unfinished)
    if not ((record.must_resume and missed) or is_unfinished):
        return "pass"
    job = slurm_queue.single_job(record.number)
    if not (job and job.attempt == record.attempt) or (job.holds_nodes and job.preempted):
        return "pass"  # it is requeued, or may be
    if record.must_resume and missed and job.runs:
        why = f"its script has ended without resuming step {missed[0].step}"
        objection = StartAnew(OutcomeCause.CHANGED, why)
        _tell(caller, refuse(caller.documents, record, what_to_resume(record), objection))
        return "pass" if wait_status else FAILS
    _tell_way_back(caller, record, has_failed=bool(has_failed))
    return "pass"


def _await_sruns(wrapper: int) -> None:
    """Let the sruns of a script that we have ended end their steps.

    Slurm kills them when the wrapper exits. It then sleeps for a second, and each step tries for 2.3 s to
    reach its srun (`_send_srun_resp_msg` in slurmstepd/mgr.c). Any other process could go on with the script.
    """
    give_up_at = runtime.monotonic() + _SRUN_SECONDS
    while runtime.monotonic() < give_up_at:
        with dropping(procfs.ProcessGoneError):
            if {procfs.read_stat(pid).comm for pid in _living_children(wrapper)} != {"srun"}:
                return
        runtime.sleep(_SRUN_POLL_SECONDS)


def _living_children(pid: int) -> list[int]:
    return [child for child in procfs.children(pid) if not procfs.has_ended(child)]


def note_signal(caller: CallingTask) -> None:
    """Write the line at the SIGTERM of a time limit or `scancel`. A script that outlasts that is killed."""
    with dropping(CwError):
        record = _current_record(caller)
        job = slurm_queue.single_job(record.number) if record and record.left_unfinished else None
        if record and job and job.attempt == record.attempt and not job.holds_nodes:
            _tell_way_back(caller, record, has_failed=True)


def _current_record(caller: CallingTask) -> SlurmJobRecord | None:
    record = caller.job_record() if caller.step.step == BATCH else None
    return record if record and record.attempt == caller.facts.restarts and not record.is_refused else None


def _may_expect_requeue(record: SlurmJobRecord) -> bool:
    """Return whether a handler may have asked Slurm to requeue the job, by the first job's number. Nothing
    tells us if it has, and it may then exit with 0.
    """
    return bool(record.inherited and record.is_saved_at_limit and record.is_left_to_job)


def _tell(caller: CallingTask, line: str) -> None:
    tell_job([line] if line else [], process_key(caller.peer.pid, caller.peer.starttime))


def _tell_way_back(caller: CallingTask, record: SlurmJobRecord, *, has_failed: bool) -> None:
    def tell() -> None:
        submission = submission_of(record.number)
        if has_failed:
            _tell(caller, _line_in_time(caller, record, sbatch_command(record, submission)))
        if record.inherited and _may_expect_requeue(record):
            _tell(
                caller,
                f"`scontrol requeue $SLURM_JOB_ID` names job {record.inherited.first_job.name}, so this job "
                "can't requeue itself. If it is unfinished, this resumes it, and requeues it at each time "
                f"limit: {sbatch_command(record, submission, '--snapshot=continue')}",
            )

    _told.get((caller.peer.pid, caller.peer.starttime), tell, _TOLD_FOR)


def _line_in_time(caller: CallingTask, record: SlurmJobRecord, command: str) -> str:
    wording = runtime.in_background(partial(_line_for_end, caller, record, command))
    with dropping(CwError, TimeoutError):
        return wording.result(_REPOSITORY_SECONDS)
    return f"the job has ended unfinished. If it has a snapshot, this resumes it: {command}"


def _line_for_end(caller: CallingTask, record: SlurmJobRecord, command: str) -> str:
    """Return nothing if no unfinished step has a snapshot."""
    documents = caller.documents
    job = resolve_slurm(SlurmName(record.number), documents, of_uid(record.uid))
    repository = open_repository(with_fleet_repository(caller.settings, documents))
    commits = good_snapshots(job, repository) if job else []
    if {commit.job for commit in commits}.isdisjoint(step.id for step in record.left_unfinished):
        return ""
    newest = commits[-1]
    now = runtime.time()
    expires = is_by_policy(newest) and not is_pinned(repository, newest.ref)
    expires_at = now + KEPT.total_seconds() if expires else None
    return unfinished_text(now - newest.created.timestamp(), expires_at, command)
