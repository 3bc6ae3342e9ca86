"""The *later entries* of a restore: the files and folders that the job has made after the snapshot.

PLAN reports them. If the coordinator then says so, the job's own checkpoints among them are *set aside*:
moved out of the job's sight.
"""

from __future__ import annotations

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.jobs.set_aside import working_folder
from cw_snapshot.coordinator.node.phases.file_scope import sees_only_local
from cw_snapshot.coordinator.protocol.lifecycle.start import trial_end
from cw_snapshot.coordinator.protocol.messages.restore import (
    PostSnapshotEntries,
)
from cw_snapshot.coordinator.protocol.node_requests import NodeRestoreRequest
from cw_snapshot.snapshot.files.later.folders import JobFolders
from cw_snapshot.snapshot.files.later.restore import PostSnapshotFiles
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore

_MOST_REPORTED = 64


class LaterEntries:
    """The later entries of one tree's restore. It ends with :meth:`commit` or :meth:`undo`."""

    def __init__(self, request: NodeRestoreRequest) -> None:
        self._request = request
        self._only_local = sees_only_local(request.tree, request.record.get("labels", {}))
        self._files: PostSnapshotFiles | None = None
        self._notes: list[str] = []
        self.inodes_aside: list[int] = []
        """The checkpoints that this or an earlier restore has set aside, and this tree looks after."""

    def put_back_and_find(self, tree_restore: TreeRestore, our_paths: list[str]) -> PostSnapshotEntries:
        """Find what the job has made after the snapshot, outside `our_paths`. First put back what earlier
        restores have set aside and this snapshot needs.

        :raises OwnCheckpointIsNewerError: the restore yields to a checkpoint. No file was changed.
        """
        request = self._request
        # The period whose work this restore discards.
        lost_period = request.record["lost"]
        job_folder = working_folder(request.into.pid) if request.into else request.record.get("folder", "")
        later = tree_restore.later_files(
            request.job, job_folder, request.record.get("command", ()), lost_period["since"]
        )
        self._files = later
        wins_after = request.record["checkpoint_wins_after"]
        if wins_after is not None:
            later.yield_to_checkpoint(our_paths, wins_after, only_local=self._only_local)
        if not request.plan_only:
            tree_restore.notes += later.put_back()
        later.search(
            lost_period["until"], our_paths, request.record.get("set_aside", ()), only_local=self._only_local
        )
        return {
            "checkpoints": [entry.path for entry in later.entries if entry.is_checkpoint][:_MOST_REPORTED],
            "others": [entry.path for entry in later.entries if not entry.is_checkpoint][:_MOST_REPORTED],
            "unfinished": later.unfinished[:_MOST_REPORTED],
        }

    def note_rewinds(self, tree_restore: TreeRestore) -> None:
        """Record which files were cut or replaced, if the job's scheduler may start it from the top."""
        if self._files and self._request.into and tree_restore.rewinds:
            until = trial_end(runtime.time(), self._request.record["lost"]["seconds"])
            self._files.rewound.note(tree_restore.rewinds, until)

    def set_aside(self, other_jobs: dict[str, JobFolders] | None) -> list[str]:
        """Move the job's later checkpoints, unless `other_jobs` is None. Return the notes on that."""
        if self._files:
            if other_jobs is not None:
                self._notes = self._files.set_aside(other_jobs)
            self.inodes_aside = self._files.inodes_aside(only_local=self._only_local)
        return self._notes

    def commit(self) -> list[str]:
        """Keep the moves, since the job runs. Return the notes on what was set aside."""
        if self._files:
            self._files.moves.finish(job_runs=True)
        return self._notes

    def undo(self) -> list[str]:
        """Put back what this restore has set aside, and return a line about each."""
        return self._files.moves.finish(job_runs=False) if self._files else []
