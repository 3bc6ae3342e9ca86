"""The folder in which a node keeps one rescue of a job. It outlives the ranks and the `recover` command.

Journals and tensors are the job's pickles: root only copies them. They are in memory if that has room, and
else on the state directory's disk. A file has its name only once it is whole.

Files in memory lie in /dev/shm, with links in the state directory, until the replay has matched the first
run. A job with `--mirror` has its tensors in files in memory already, so those are only linked. A later
`recover` uses a rescue again if the newest snapshot is still the same, and the survivors have nothing newer.
"""

from __future__ import annotations

import errno
import json
import os
import re
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING

from cw_snapshot.coordinator.node.mirror.folders import drop_taken
from cw_snapshot.coordinator.protocol.messages.same_step import StoredReplayPlan
from cw_snapshot.coordinator.records.jobs.rescues import (
    free_orphaned_memory,
    make_memory_folder,
    remove_rescues,
    rescues_folder,
)
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.job_log import disk_reserve
from cw_snapshot.snapshot.kernel import cgroups, work_folder
from cw_snapshot.snapshot.preflight.job.headroom import free_bytes

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.same_step import RescueCosts
    from cw_snapshot.same_step.answers import ReplayProgressLine

_NAME = re.compile(r"(journal|mirror|tensors)-\d+")
_MOST_PROGRESS_BYTES = 1 << 16
_MOST_UNANNOUNCED_BYTES = 256 << 20
"""By how much a file in memory may exceed its announced size, which leaves out the pickled headers."""
_RECEIVED = "received"
_SHORT = "memory-was-short"


class NoRoomForRescueError(CwError):
    """The state directory has no room for the {needed_mib} MiB of weights and training state that a same-step
    recovery must save, and neither has the node's memory. A job may use {share_mib} MiB of that directory.

    Fix: free space on the state directory's disk, or use a larger disk. Twice the needed size must be free.
    """

    code = "rescue-room"
    exit_code = ExitCode.REFUSED


class RescueFolder:
    """The files of one rescue.

    - `journal-RANK`: the journal of RANK.
    - `mirror-RANK`: a peer's copy of that journal. It is unrelated to `--mirror`.
    - `tensors-GROUP`: a group's tensors. With versions, each rank is a group of its own.
    - `plan.json` or `excerpt.json`.
    - `progress-TREE-INCARNATION-RANK`: the lines in which a rank reports on its replay.
    """

    def __init__(self, state_dir: Path, job: str, number: int) -> None:
        self.path = rescues_folder(state_dir, job) / str(int(number))

    @classmethod
    def all_of(cls, state_dir: Path, job: str) -> list[RescueFolder]:
        return [
            cls(state_dir, job, int(folder.name)) for folder in rescues_folder(state_dir, job).glob("[0-9]*")
        ]

    def _create(self) -> None:
        self.path.parents[1].mkdir(mode=0o700, exist_ok=True)
        self.path.mkdir(parents=True, exist_ok=True)

    @contextmanager
    def writing(self, name: str, size: int = 0, *, in_memory: bool = False) -> Iterator[IO[bytes]]:
        """Yield a new file, which gets its name if the block ends without an error.

        :param size: the bytes that it will have at least. They are allocated now: so a lack of room shows
            before minutes of writing, and the pages do not count against the memory limit of the job.
        """
        self._create()
        folder = make_memory_folder(self.path) if in_memory else self.path
        with tempfile.NamedTemporaryFile(dir=folder) as file:
            if size:
                os.posix_fallocate(file.fileno(), 0, size)
            yield file
            file.flush()
            # A rank may have written more than it has announced.
            if not in_memory:
                # With 0 more bytes, this raises if what is on the disk by now is too much.
                self.require_room(0)
            elif os.fstat(file.fileno()).st_size > 2 * (size + _MOST_UNANNOUNCED_BYTES):
                raise OSError(errno.EFBIG, f"{name} is far larger than was announced")
            final_path = Path(file.name).with_name(name)
            final_path.unlink(missing_ok=True)
            final_path.hardlink_to(file.name)
            if in_memory:
                self.link(name, final_path)

    def link(self, name: str, file: Path) -> None:
        """Make a whole file in memory part of the rescue, without a copy."""
        self._create()
        (self.path / name).unlink(missing_ok=True)
        (self.path / name).symlink_to(file)

    def fits_in_memory(self, nbytes: int, pids: Iterable[int], restore_bytes: int = 0) -> bool:
        """Return whether the node's memory has room for `nbytes` more of the job's rescues.

        They may take half of what is free, in /dev/shm and under each memory limit of the processes that
        allocate the pages. They must also leave `restore_bytes` of the machine's memory to the restore.
        """
        if work_folder.why_unsafe():
            return False
        free_orphaned_memory()
        used_bytes = 0
        for file in self.path.parent.glob("*/*"):
            with suppress(FileNotFoundError):
                if file.is_symlink():  # it leads to a file in memory
                    used_bytes += file.stat().st_size
        headrooms = [group.headroom for group in cgroups.memory_of(pids)]  # the machine's is last
        tmpfs_free = free_bytes(work_folder.PARENT)
        free = min(headrooms) if tmpfs_free is None else min(*headrooms, tmpfs_free)
        within_half = used_bytes + 2 * nbytes <= free  # half of what would be free without any rescue
        leaves_room_for_restore = nbytes <= headrooms[-1] - restore_bytes
        return within_half and leaves_room_for_restore

    def choose_memory(self, nbytes: int, stored_plan: StoredReplayPlan) -> bool:
        """Return whether files of this total size go to memory, and not to the disk.

        :raises NoRoomForRescueError: neither has room.
        """
        if not nbytes or self.fits_in_memory(nbytes, [os.getpid()], stored_plan.get("restore_bytes", 0)):
            return True
        self.require_room(nbytes)
        self._create()
        (self.path / _SHORT).touch()
        return False

    def note_received(self, nbytes: int) -> None:
        self._create()
        with (self.path / _RECEIVED).open("a") as file:
            file.write(f"{nbytes}\n")

    def require_room(self, nbytes: int) -> None:
        """Check that the job's rescues fit into its share of the disk with `nbytes` more.

        As for logs, that share is half of what is free beyond the reserve for records. So no job can keep the
        node from recording other jobs.
        """
        used_bytes = 0
        for file in self.path.parent.glob("*/*"):
            with suppress(FileNotFoundError):
                status = file.lstat()
                # A file has two links at the end of `writing`, and must count only once.
                used_bytes += status.st_blocks * 512 // max(status.st_nlink, 1)
        state_dir = self.path.parents[2]
        disk = os.statvfs(state_dir)
        share = max(disk.f_bavail * disk.f_frsize + used_bytes - disk_reserve.reserve(disk), 0) // 2
        if used_bytes + nbytes > share:
            raise NoRoomForRescueError(needed_mib=-(-(used_bytes + nbytes) >> 20), share_mib=share >> 20)

    def names(self) -> list[str]:
        """Return its journals and tensors. Only these may be opened."""
        return sorted(
            file.name for file in self.path.glob("*") if _NAME.fullmatch(file.name) and _is_ours(file)
        )

    def keep_plan(self, stored_plan: StoredReplayPlan) -> None:
        # Only an excerpt has `parts`. It has its own file, so that it never replaces a whole plan.
        with self.writing("excerpt.json" if "parts" in stored_plan else "plan.json") as file:
            file.write(json.dumps(stored_plan).encode())

    def plan(self) -> StoredReplayPlan | None:
        """Return the whole plan if this node has it, or else its excerpt."""
        for name in ("plan.json", "excerpt.json"):
            with suppress(OSError, ValueError):
                stored_plan: StoredReplayPlan = json.loads((self.path / name).read_bytes())
                return stored_plan
        return None

    def progress(self, pattern: str) -> dict[Path, ReplayProgressLine]:
        """Return the last line of each progress file whose name matches. A job has written them."""
        lines: dict[Path, ReplayProgressLine] = {}
        for path in self.path.glob(f"progress-{pattern}"):
            with (
                suppress(OSError, ValueError, LookupError, TypeError, RecursionError),
                path.open("rb") as file,
            ):
                last_line = json.loads(file.read(_MOST_PROGRESS_BYTES).splitlines()[-1])
                lines[path] = {
                    "phase": str(last_line["phase"]),
                    "why": str(last_line["why"]),
                    "first_skipped": int(last_line["first_skipped"]),
                    "tolerant": bool(last_line.get("tolerant")),
                }
        return lines

    def forget_progress(self) -> None:
        for path in self.path.glob("progress-*"):
            path.unlink(missing_ok=True)


def _is_ours(file: Path) -> bool:
    """Return whether a file of a rescue still exists. A reboot takes those in memory, and any user can then
    make a file at the path that a link names.
    """
    try:
        if not file.is_symlink():
            return True
        target = file.readlink()
        # The owner of any folder on the way could replace the file.
        return all(path.lstat().st_uid in (0, os.geteuid()) for path in (target, *target.parents))
    except OSError:
        return False


def rescue_costs(state_dir: Path, job: str) -> RescueCosts:
    """Count what a job's rescues have received from other nodes and written to this node's disk."""
    costs: RescueCosts = {"network_bytes": 0, "disk_bytes": 0, "memory_was_short": False, "sizes": {}}
    for file in rescues_folder(state_dir, job).glob("*/*"):
        with suppress(FileNotFoundError):
            costs["disk_bytes"] += 0 if file.is_symlink() else file.stat().st_size
            costs["memory_was_short"] |= file.name == _SHORT
            if file.name == _RECEIVED:
                costs["network_bytes"] += sum(map(int, file.read_text().split()))
            elif file.name.startswith("tensors-"):
                costs["sizes"][file.name] = file.stat().st_size
    return costs


def drop_rescues(state_dir: Path, job: str, older_than: timedelta = timedelta()) -> None:
    """Delete a job's rescues on this node, unless one was written to within `older_than`."""
    with suppress(OSError):
        times = [folder.path.stat().st_mtime for folder in RescueFolder.all_of(state_dir, job)]
        if not older_than or time.time() - max(times, default=0) > older_than.total_seconds():
            remove_rescues(state_dir, job)
            drop_taken(state_dir, job)
