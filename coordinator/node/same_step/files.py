"""The folder in which a node keeps one rescue of a job. It outlives the ranks and the `recover` command.

Journals and tensors are the job's pickles: root only copies them. A file has its name only once it is whole.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import IO, Any

from cw_snapshot.coordinator.protocol.messages.same_step import StoredReplayPlan
from cw_snapshot.coordinator.records.jobs.rollback_marks import rescues_folder
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.job_log import disk_reserve

_NAME = re.compile(r"(journal|mirror|tensors)-\d+")
_MOST_PROGRESS_BYTES = 1 << 16


class NoRoomForRescueError(CwError):
    """The state directory has no room for the {needed_mib} MiB of weights and training state that a same-step
    recovery must save. A job may use {share_mib} MiB of that directory.

    Fix: free space on the state directory's disk, or use a larger disk. Twice the needed size must be free.
    """

    code = "rescue-room"
    exit_code = ExitCode.REFUSED


class RescueFolder:
    """Has `journal-RANK`, `mirror-RANK` (the copy from another node), `tensors-GROUP`, `plan.json`, and
    `progress-TREE-INCARNATION-RANK` for each rank that was given the plan.
    """

    def __init__(self, state_dir: Path, job: str, number: int) -> None:
        self.path = rescues_folder(state_dir, job) / str(int(number))

    @classmethod
    def all_of(cls, state_dir: Path, job: str) -> list[RescueFolder]:
        return [cls(state_dir, job, int(one.name)) for one in rescues_folder(state_dir, job).glob("[0-9]*")]

    @contextmanager
    def writing(self, name: str) -> Iterator[IO[bytes]]:
        self.path.parents[1].mkdir(mode=0o700, exist_ok=True)
        self.path.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=self.path) as file:
            yield file
            file.flush()
            self.require_room(0)  # a rank may have written more than it has announced
            (self.path / name).unlink(missing_ok=True)
            (self.path / name).hardlink_to(file.name)

    def require_room(self, nbytes: int) -> None:
        """Check that the job's rescues fit into its share of the disk with `nbytes` more.

        As for logs, that share is half of what is free beyond the reserve for records. So no job can keep the
        node from recording other jobs.
        """
        used = 0
        for file in self.path.parent.glob("*/*"):
            with suppress(FileNotFoundError):
                seen = file.stat()
                used += seen.st_blocks * 512 // max(seen.st_nlink, 1)
        disk = os.statvfs(self.path.parents[2])
        share = max(disk.f_bavail * disk.f_frsize + used - disk_reserve.reserve(disk), 0) // 2
        if used + nbytes > share:
            raise NoRoomForRescueError(needed_mib=-(-(used + nbytes) >> 20), share_mib=share >> 20)

    def names(self) -> list[str]:
        return sorted(one.name for one in self.path.glob("*") if _NAME.fullmatch(one.name))

    def keep_plan(self, kept: StoredReplayPlan) -> None:
        with self.writing("plan.json") as file:
            file.write(json.dumps(kept).encode())

    def plan(self) -> StoredReplayPlan | None:
        with suppress(OSError, ValueError):
            kept: StoredReplayPlan = json.loads((self.path / "plan.json").read_bytes())
            return kept
        return None

    def progress(self, pattern: str) -> dict[Path, dict[str, Any]]:
        """Return the last line of each progress file whose name matches. A job has written them."""
        found: dict[Path, dict[str, Any]] = {}
        for path in self.path.glob(f"progress-{pattern}"):
            with (
                suppress(OSError, ValueError, LookupError, TypeError, RecursionError),
                path.open("rb") as file,
            ):
                last = json.loads(file.read(_MOST_PROGRESS_BYTES).splitlines()[-1])
                found[path] = {key: str(last[key]) for key in ("phase", "why")}
                found[path]["first_skipped"] = int(last["first_skipped"])
        return found

    def forget_progress(self) -> None:
        for path in self.path.glob("progress-*"):
            path.unlink(missing_ok=True)


def drop_rescues(state_dir: Path, job: str, older_than: timedelta = timedelta()) -> None:
    """Delete a job's rescues on this node, unless one was written to within `older_than`."""
    with suppress(OSError):
        times = [one.path.stat().st_mtime for one in RescueFolder.all_of(state_dir, job)]
        if not older_than or time.time() - max(times, default=0) > older_than.total_seconds():
            shutil.rmtree(rescues_folder(state_dir, job), ignore_errors=True)
