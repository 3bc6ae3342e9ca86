"""The coordinator's part in finding the files that a job made after the snapshot that is being restored.

The restored job repeats that work, and may fail at a checkpoint that exists already. The coordinator tells
the nodes from when to when the job ran on, and reports the files that they find from that time.

By default, the nodes move such checkpoints away. Another job may have written them, so the
nodes first need the folders of the owner's other jobs (docs/internals/job-files.md).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from datetime import datetime

from cw_snapshot._text import first_names
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.operations.files.other_jobs import OtherJobs, OtherJobsUnknownError
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.protocol.messages.restore import (
    PostSnapshotInput,
    RestorePlanResult,
    TimeSinceSnapshot,
)
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.jobs.lost_work import ended_at
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.storage.format.commit import Commit

_log = logging.getLogger(__name__)
_MAX_NAMES_SHOWN = 8


def lost_time(
    request: RestoreRequest, commit: Commit, store: JobRecords, *, in_cluster: bool
) -> TimeSinceSnapshot:
    """Return from when to when the job has run after a snapshot. Call it before the job's record changes.

    `since` and `until` are Unix times. `seconds` is the work that the restore loses, which is less than that
    span if the job was down for a part of it.
    """
    take = summary_of(commit).get("take", {})
    paused_at = take.get("paused_at") or commit.created.timestamp()
    since = paused_at + (take.get("pause_seconds") or 0)

    last_record: JobRecord | ClusterJob | None = request.replaces
    end = None
    with dropping(CwError, OSError):  # this machine does not know the job
        if not in_cluster:
            view = store.find(commit.job)
            last_record = view.record
            end = ended_at(view)
        elif last_record is None:
            last_record = store.cluster.find(commit.job)
            end = store.cluster.ended_by(last_record) if last_record else None

    # A record from before the snapshot has the end of an earlier incarnation. Then we know only that the job
    # has ended by now.
    is_current = last_record is not None and last_record.incarnation >= commit.incarnation
    until = end if end and is_current else runtime.time()
    until = request.ended_by or until
    if not request.may_overlap:
        until = min(until, request.restarted_at or math.inf)

    # The work that is lost began when the job last went on from the snapshot's state.
    worked_from = since
    if last_record and last_record.restored_from == commit.snapshot:
        worked_from = datetime.fromisoformat(last_record.started).timestamp()
    elif take.get("pause_seconds") is None:  # `take --stop`
        worked_from = until
    seconds = max(0.0, until - worked_from)
    return {
        "since": since,
        "until": until,
        "seconds": seconds,
        "queued_at": request.queued_at,
        "restarted_at": request.restarted_at,
    }


class PostSnapshotFilesReview:
    """Collects what the trees' plans have found, and decides whether they may set checkpoints aside."""

    def __init__(self, request: RestoreRequest, other_jobs: OtherJobs) -> None:
        by_default = request.files is FilePolicy.CHECK and not request.keeps_checkpoints
        self._sets_aside = by_default or request.files is FilePolicy.SET_ASIDE
        self._other_jobs = other_jobs
        self._checkpoints: list[str] = []
        self.entries: list[str] = []
        """The paths of all files and folders from after the snapshot, checkpoints first."""
        self.notes: list[str] = []

    def read_plans(self, plans: Mapping[str, RestorePlanResult]) -> None:
        """Fill :attr:`entries` and :attr:`notes` from each participant's result of the phase PLAN."""
        results = [plan["later"] for plan in plans.values()]
        self._checkpoints = list(dict.fromkeys(path for later in results for path in later["checkpoints"]))
        others = (path for later in results for path in later["others"])
        self.entries = list(dict.fromkeys([*self._checkpoints, *others]))
        self.notes = []
        if self.entries:
            self.notes.append(
                f"made in the job's folders after the snapshot: {first_names(self.entries, _MAX_NAMES_SHOWN)}"
            )
        if self._checkpoints and not self._sets_aside:
            self.notes.append(
                "a job may fail at a checkpoint that exists already; `--files set-aside` moves it away"
            )
        unsearched = sorted({path for later in results for path in later["unfinished"]})
        if unsearched and self._sets_aside:
            self.notes.append(
                f"the search for later checkpoints has left out {first_names(unsearched, _MAX_NAMES_SHOWN)}"
            )

    def node_input(self) -> PostSnapshotInput:
        """Return what the nodes need before they change files, such as the folders of other jobs."""
        message: PostSnapshotInput = {"later_entries": first_names(self.entries, _MAX_NAMES_SHOWN)}
        if not (self._sets_aside and self._checkpoints):
            return message
        # If this fails, the message lacks `other_jobs`, and the nodes then move nothing.
        try:
            message["other_jobs"] = self._other_jobs.folders()
        except OtherJobsUnknownError as error:  # it must not keep the job down
            self.notes.append(
                f"no checkpoint is set aside, since the other jobs can't be listed: {error.why}"
            )
            _log.info("%s", self.notes[-1])
        return message
