"""Applying retention to a job's snapshots, and finding the newest good one.

The runner starts this module as a separate process:

    python -I -m cw_snapshot.coordinator.policy.keeping JOB     the retention section on stdin, as JSON
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from cw_snapshot.coordinator.limits import forbid_core_dumps
from cw_snapshot.coordinator.opening import open_repository
from cw_snapshot.coordinator.policy.document import Retention
from cw_snapshot.coordinator.policy.rules import retention_policy
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.settings import load_settings
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.candidates import candidates
from cw_snapshot.storage.commit import SnapshotRef
from cw_snapshot.storage.errors import IntegrityError, SnapshotNotFoundError, UnsupportedFormatError
from cw_snapshot.storage.repository import Repository
from cw_snapshot.storage.retention import Candidate, RetentionPolicy, Verdict, judge


def _candidates(repository: Repository, job: str) -> list[Candidate]:
    """The snapshots of a job as retention sees them. Leaves out any with a damaged commit: its time is
    unknown, and someone should inspect it.

    :raises UnsupportedFormatError: a newer version has made one, which may be the newest.
    """

    def damaged(error: IntegrityError) -> None:
        if isinstance(error, UnsupportedFormatError):
            raise error

    return candidates(repository, repository.list_snapshots(job), damaged)


def verdicts(repository: Repository, job: str, policy: RetentionPolicy) -> list[Verdict]:
    """The verdict on each snapshot of a job, oldest first. Deletes nothing."""
    return judge(_candidates(repository, job), policy, datetime.now(UTC))


def newest_good(repository: Repository, job: str) -> list[SnapshotRef]:
    """The snapshots of a job that are not marked as bad, newest first."""
    return [found.ref for found in reversed(_candidates(repository, job)) if found.good]


def keep(repository: Repository, job: str, policy: RetentionPolicy) -> list[SnapshotRef]:
    """Delete the snapshots of a job that no rule keeps; returns them."""
    gone = [verdict.ref for verdict in verdicts(repository, job, policy) if not verdict.stays]
    for ref in gone:
        with suppress(SnapshotNotFoundError):  # already deleted
            repository.delete_snapshot(ref)
    return gone


def main(arguments: Sequence[str]) -> int:
    """The entry point."""
    try:
        settings = load_settings(os.environ, {})
        given: dict[str, Any] = json.load(sys.stdin)
        policy = retention_policy(Retention.model_validate(given["retention"]), given["timezone"])
        gone = keep(audit.watch(settings, open_repository(settings)), arguments[0], policy)
    except CwError as error:
        print(json.dumps({"code": error.code, "message": error.message, "evidence": error.evidence}))
        return int(error.exit_code)
    print(json.dumps({"deleted": [ref.snapshot for ref in gone]}))
    return int(ExitCode.OK)


if __name__ == "__main__":
    forbid_core_dumps()
    sys.exit(main(sys.argv[1:]))
