"""Chooses among the steps and the snapshots of a job that `resolver.py` has found."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.protocol.messages.summary import job_of, summary_of
from cw_snapshot.coordinator.records.names.parsing import parse_job_name
from cw_snapshot.coordinator.records.names.resolver import JobPart, NamedJob
from cw_snapshot.coordinator.records.owners import owner_of_commit
from cw_snapshot.coordinator.records.slurm.documents import name_of
from cw_snapshot.coordinator.records.slurm.job_record import CLOCK_SKEW
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from cw_snapshot.storage.catalog.order import in_order, timeline
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import SnapshotAmbiguousError, SnapshotNotFoundError
from cw_snapshot.storage.format.commit import Commit


class SeveralStepsError(CwError):
    """Job {job} has several steps, and each has snapshots of its own.

    Fix: name one, as in `{example}`.
    """

    code = "several-steps"
    exit_code = ExitCode.USAGE


class NoStepRunsError(CwError):
    """Job {job} {state}.

    Fix: {fix}.
    """

    code = "no-step-runs"
    exit_code = ExitCode.NOT_FOUND


def typed_name(job: NamedJob) -> str:
    """Return the job as the arguments of one of our commands."""
    return f"{job.name} -n {job.run.run.namespace}" if job.run else job.name


def running_part(job: NamedJob) -> JobPart:
    """Return the part that runs.

    :raises SeveralStepsError, NoStepRunsError: there is not just one.
    """
    running = [part for part in job.parts if part.runs]
    if len(running) > 1:
        names = [part.name for part in running]
        raise SeveralStepsError(job=job.name, example=names[0], evidence=[f"running: {', '.join(names)}"])
    if not running:
        state = "has ended" if job.has_ended else "runs nothing that is protected at the moment"
        fix = f"`cw-snapshot list {typed_name(job)}` shows its snapshots"
        raise NoStepRunsError(job=job.name, state=state, fix=fix)
    return running[0]


def is_of(job: NamedJob, commit: Commit) -> bool:
    """Return whether a snapshot is this job's. Its id may have been another job's before or since."""
    taken = commit.created.timestamp()
    parts = (part for part in job.parts if part.id == commit.job)
    is_of_its_time = any(part.since - CLOCK_SKEW < taken < part.until + CLOCK_SKEW for part in parts)
    return is_of_its_time and owner_of_commit(commit) == job.owner and not _is_of_successor(job, commit)


def is_left_behind(job: NamedJob, commit: Commit) -> bool:
    """Return whether a job that resumes another has inherited a snapshot, but begun from another."""
    works = [part.inherited for part in job.parts if part.id == commit.job and part.inherited]
    if any(work.leaves_out(commit.snapshot, commit.created.timestamp()) for work in works):
        return True
    return any(step.leaves_out(commit) for step in _steps_with(job, commit))


def successors_snapshot(job: NamedJob, repository: Repository, last: Commit) -> Commit | None:
    """Return the newest snapshot that another job has taken under the id of this one's `last`, and after it.

    To resume `last` would discard that work, so a user must ask for that.
    """
    return _newest_of_successors(job, repository, last.job, last.created.timestamp())


def _newest_of_successors(job: NamedJob, repository: Repository, id_: str, after: float) -> Commit | None:
    commits, _ = repository.read_commits(repository.list_snapshots(id_))
    later = [commit for commit in commits if commit.created.timestamp() > after]
    others = [commit for commit in later if owner_of_commit(commit) == job.owner and not is_of(job, commit)]
    return max(others, key=lambda commit: commit.created, default=None)


def _steps_with(job: NamedJob, commit: Commit) -> list[ProtectedStep]:
    return [step for step in job.slurm.steps if step.id == commit.job] if job.slurm else []


def _is_of_successor(job: NamedJob, commit: Commit) -> bool:
    """A job that resumes this one keeps its ids, and may take a snapshot before this one's end is seen."""
    # A record that was rebuilt after the store's loss has no name, and stands for all jobs under its id.
    if job.slurm is None or JOB_LABEL not in job.slurm.labels:
        return False
    taker = parse_job_name(job_of(summary_of(commit)).get("labels", {}).get(JOB_LABEL, ""))
    is_inherited = any(
        commit.created.timestamp() <= step.inherited_until for step in _steps_with(job, commit)
    )
    return taker is not None and str(taker) != name_of(job.slurm) and not is_inherited


def snapshots_of(job: NamedJob, repository: Repository) -> list[Commit]:
    """Return the readable snapshots of all parts, oldest first."""
    refs = [ref for part in job.parts for ref in repository.list_snapshots(part.id)]
    commits = [commit for commit in repository.read_commits(refs)[0] if is_of(job, commit)]
    return timeline(in_order(commits, runtime.now()))


def snapshot_of(job: NamedJob, repository: Repository, token: str = "", *, may_guess: bool = True) -> Commit:
    """Return the job's newest snapshot that is not marked as bad, or its newest if all are.

    :param token: choose the one with this id, name or beginning of an id instead. It may also be of an
        earlier job of the same name and owner, or one that the job has left behind.
    :param may_guess: if False, refuse to pass over a bad snapshot, which may be the one that is meant.
    :raises SnapshotNotFoundError, SnapshotAmbiguousError: there is not just one.
    """
    commits = snapshots_of(job, repository)
    if token in ("", "latest"):
        commits = [commit for commit in commits if not is_left_behind(job, commit)]
        bad = {ref for id_ in {commit.job for commit in commits} for ref in bad_snapshots(repository, id_)}
        matches = ([commit for commit in commits if commit.ref not in bad] or commits)[-1:]
        if not may_guess and matches != commits[-1:]:
            matches.append(commits[-1])
    else:
        commits += [commit for other in job.earlier for commit in snapshots_of(other, repository)]
        matches = _matching(commits, token)
    wanted = f"{job.name}@{token or 'latest'}"
    if not matches and token in ("", "latest"):
        raise no_snapshot(job, repository)
    if not matches:
        error = SnapshotNotFoundError(token=wanted)
        error.fix = f"`cw-snapshot list {typed_name(job)}` shows those that exist."
        raise error
    if len(matches) > 1:
        candidates = [f"{job.name}@{commit.snapshot}" for commit in matches]
        raise SnapshotAmbiguousError(token=wanted, count=len(matches), evidence=candidates)
    return matches[0]


def no_snapshot(job: NamedJob, repository: Repository) -> CwError:
    error = SnapshotNotFoundError(token=f"{job.name}@latest")
    error.message = f"Job {job.name} has no snapshot."
    ended = job.parts if job.has_ended else ()
    handed_on = [part.id for part in ended if _newest_of_successors(job, repository, part.id, part.since)]
    if handed_on:
        error.fix = (
            f"a later job has gone on with its work; `cw-snapshot list {handed_on[0]}` shows its snapshots."
        )
    elif job.earlier:
        error.fix = f"`cw-snapshot list {typed_name(job)}` shows those of earlier jobs of that name."
    elif job.has_ended:
        error.fix = "start it from the top: it has ended before its first one, or they were deleted."
    else:
        error.fix = f"wait for its first one, or run `cw-snapshot take {typed_name(job)}`."
    return error


def _matching(commits: Sequence[Commit], token: str) -> list[Commit]:
    unique = {commit.ref: commit for commit in commits}.values()
    exact = [commit for commit in unique if token in (commit.snapshot, commit.name)]
    return exact or [commit for commit in unique if commit.snapshot.startswith(token)]
