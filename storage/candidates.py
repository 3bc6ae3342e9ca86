"""The snapshot facts that retention rules need: creation times, pins, marks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from itertools import groupby

from cw_snapshot.storage.commit import SnapshotRef
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.marks import bad_snapshots
from cw_snapshot.storage.order import in_order, rival
from cw_snapshot.storage.pins import list_pins
from cw_snapshot.storage.repository import Repository
from cw_snapshot.storage.retention import Candidate


def candidates(
    repository: Repository, refs: Sequence[SnapshotRef], damaged: Callable[[IntegrityError], None]
) -> list[Candidate]:
    """The snapshots that are still there, by job and from the oldest to the newest.

    :param damaged: called for a commit that can't be read; if it returns, that snapshot is left out.
    """
    pinned, bad = list_pins(repository), bad_snapshots(repository)
    commits, problems = repository.read_commits(refs)
    for problem in problems:
        damaged(problem)
    now = datetime.now(UTC)
    ordered = in_order(commits, now)
    good = [commit for commit in ordered if commit.ref not in bad]
    rivals = [rival(list(own), now) for _, own in groupby(good, key=lambda commit: commit.job)]
    may_be_newest = {found.ref for found in rivals if found}
    return [
        Candidate(
            commit.ref,
            commit.created,
            pinned=commit.ref in pinned,
            good=commit.ref not in bad,
            rival=commit.ref in may_be_newest,
        )
        for commit in ordered
    ]
