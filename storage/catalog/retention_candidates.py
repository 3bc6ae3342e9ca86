"""Loading what the retention rules need to know about snapshots: when they were created, and whether they are
pinned or marked as bad.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime, timezone

from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.order import in_order, possibly_newer
from cw_snapshot.storage.catalog.owners import owner_of_commit
from cw_snapshot.storage.catalog.pins import list_pins
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionCandidate
from cw_snapshot.storage.errors import IntegrityError, ObjectUnreadableError, UnsupportedFormatError
from cw_snapshot.storage.format.commit import Commit, SnapshotRef


def is_by_policy(commit: Commit) -> bool:
    """Return whether a commit records that no person has asked for its snapshot, so that a policy may delete
    it. One that does not say, as many of 0.3.0 and older, may be a person's.
    """
    return commit.summary.get("by_policy") is True


def snapshots_of(repository: Repository, job: str, owner: str = "") -> list[RetentionCandidate]:
    """Return a job's snapshots, in the form in which the retention rules decide whether to keep them.

    A snapshot with a damaged commit is left out, and so is never deleted: its time is unknown, and a person
    should inspect it. Checkpoints and weights are left out too, since they belong to no job.

    :param owner: return only this owner's snapshots; if empty, those of every owner who has used the job id.
    :raises UnsupportedFormatError: a snapshot is in the format of a newer release. It may be the job's
        newest, so the others can't be judged without it.
    :raises ObjectUnreadableError: a commit could not be read, and it may be the newest good one.
    """
    failed_reads = []

    def on_damage(error: IntegrityError) -> None:
        if isinstance(error, UnsupportedFormatError):
            raise error
        if isinstance(error, ObjectUnreadableError):
            failed_reads.append(error)

    candidates = load_candidates(repository, repository.list_snapshots(job), on_damage)
    if failed_reads:
        # An unread commit can't be the newest good one if a good commit lists it as older, or if it is marked
        # as bad.
        good_commits, _ = repository.read_commits(candidate.ref for candidate in candidates if candidate.good)
        older = {SnapshotRef(job, snapshot) for commit in good_commits for snapshot in commit.before}
        harmless = {ref.name for ref in (*older, *bad_snapshots(repository, job))}
        for error in failed_reads:
            if error.fields["name"] not in harmless:
                raise error
    return [
        candidate
        for candidate in candidates
        if owner in ("", candidate.owner) and candidate.kind is EntryKind.SNAPSHOT
    ]


def load_candidates(
    repository: Repository, refs: Sequence[SnapshotRef], damaged: Callable[[IntegrityError], None]
) -> list[RetentionCandidate]:
    """Return what the retention rules need to know about each snapshot in `refs` that still exists. The
    result is grouped by job id, owner and kind, each group from oldest to newest.

    :param damaged: called for a commit that can't be read; unless it raises, that snapshot is left out.
    """
    if not refs:
        return []
    jobs = {ref.job for ref in refs}
    only_job = jobs.pop() if len(jobs) == 1 else None  # then other jobs' pins and marks cost nothing (P12)
    pinned = list_pins(repository, only_job)
    bad = bad_snapshots(repository, only_job)
    commits, problems = repository.read_commits(refs)
    for problem in problems:
        damaged(problem)

    groups: dict[tuple[str, str, EntryKind], list[Commit]] = {}
    for commit in commits:
        groups.setdefault((commit.job, owner_of_commit(commit), kind_of(commit)), []).append(commit)
    now = datetime.now(timezone.utc)
    candidates = list[RetentionCandidate]()
    for (_, owner, kind), group_commits in sorted(groups.items()):
        ordered = in_order(group_commits, now)
        may_be_newest = possibly_newer([commit for commit in ordered if commit.ref not in bad], now)
        candidates += [
            RetentionCandidate(
                commit.ref,
                commit.created,
                pinned=commit.ref in pinned,
                good=commit.ref not in bad,
                rival=commit is may_be_newest,
                owner=owner,
                kind=kind,
                by_policy=is_by_policy(commit),
            )
            for commit in ordered
        ]
    return candidates
