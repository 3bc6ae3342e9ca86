"""Allocates the slots of one job on one node, within the job's budget and the node's free memory."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal

from cw_snapshot.coordinator.node.mirror import folders
from cw_snapshot.same_step.slot import NO_STAMP, STAMP_BYTES
from cw_snapshot.snapshot.kernel import procfs

_RESERVE_PARTS = 10
"""Slots leave one part in so many of the node's memory available. The kernel can't reclaim them, and would
kill a rank instead.
"""


class NoRoomForSlotsError(OSError):
    """A rank gets no slots. The message has the cause and a fix, for `ps`."""


def mib_text(nbytes: int) -> str:
    return f"{-(-nbytes >> 20)} MiB"  # rounded up


class SlotFiles:
    """The slots in one folder.

    :param folder: it exists. Its parent is the job's folder, which has the lock and the taken slots.
    :param budget: the most bytes of all the job's slots on this node.
    """

    def __init__(self, folder: Path, budget: int) -> None:
        self.folder = folder
        self._budget = budget
        self._allocating = threading.Lock()
        self._sizes = {path.name: size for path, size in _slot_sizes(folder, "*").items()}
        """As allocated. The job can change the sizes of its files."""

    @contextmanager
    def pair(self, kind: Literal["own", "held"], rank: int, size: int) -> Iterator[list[int]]:
        """Open a rank's two slots. They keep their versions if they have this size already.

        :raises NoRoomForSlotsError: the budget or the node's memory does not allow them.
        """
        if size <= STAMP_BYTES or rank < 0:
            raise OSError(errno.EINVAL, f"rank {rank} asks for slots of {size} bytes")
        with ExitStack() as opened:
            descriptors = []
            with self._allocating:
                paths = [self.folder / f"{kind}-{rank}-{number}" for number in (0, 1)]
                if not all(path.exists() and path.stat().st_size == size for path in paths):
                    self._allocate(paths, size)
                for path in paths:
                    descriptors.append(os.open(path, os.O_RDWR | os.O_CLOEXEC))
                    opened.callback(os.close, descriptors[-1])
            yield descriptors

    def _allocate(self, paths: list[Path], size: int) -> None:
        self._remove(paths)
        self._require_room(len(paths) * size)
        try:
            for path in paths:
                self._sizes[path.name] = size
                descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
                try:
                    os.posix_fallocate(descriptor, 0, size)  # so that no write gets SIGBUS
                finally:
                    os.close(descriptor)
        except OSError:
            self._remove(paths)
            raise

    def _remove(self, paths: list[Path]) -> None:
        for path in paths:
            path.unlink(missing_ok=True)
            self._sizes.pop(path.name, None)

    def _require_room(self, new_bytes: int) -> None:
        needed = sum(self._sizes.values()) + new_bytes
        if needed > self._budget:
            raise NoRoomForSlotsError(
                f"the slots need at least {mib_text(needed)}, and the budget is {mib_text(self._budget)}; "
                "start the job with a larger --mirror"
            )
        if needed + sum(_slot_sizes(self.folder.parent, "taken-*/*").values()) > self._budget:
            raise NoRoomForSlotsError(
                "the versions of the last recovery still fill the budget; wait until that has ended"
            )
        memory = procfs.meminfo()
        spare = max(memory["MemAvailable"] - memory["MemTotal"] // _RESERVE_PARTS, 0)
        if new_bytes > spare:
            raise NoRoomForSlotsError(
                f"two slots need {mib_text(new_bytes)}, and the node can spare {mib_text(spare)}; "
                "free memory there"
            )
        tmpfs = os.statvfs(self.folder)
        # A tmpfs without a limit has no blocks.
        if tmpfs.f_blocks and new_bytes > tmpfs.f_bavail * tmpfs.f_frsize:
            raise NoRoomForSlotsError(
                f"two slots need {mib_text(new_bytes)}, and the file system of {self.folder.parents[1]} has "
                f"{mib_text(tmpfs.f_bavail * tmpfs.f_frsize)} free; enlarge it, or set the agent's cache_dir "
                "to a larger tmpfs"
            )

    def clear(self, descriptor: int) -> None:
        """Clear a slot's stamp, before the slot is written.

        :raises FileNotFoundError: the slots were taken away or dropped.
        """
        with folders.locked(self.folder.parent):
            self.folder.stat()  # raises if a rescue has renamed the folder, and now needs the version
            os.pwrite(descriptor, NO_STAMP, 0)


def _slot_sizes(folder: Path, pattern: str) -> dict[Path, int]:
    sizes = {}
    for path in folder.glob(pattern):
        with suppress(FileNotFoundError):
            if folders.SLOT_NAME.fullmatch(path.name):
                sizes[path] = path.stat().st_size
    return sizes


def used_bytes(job: Path) -> int:
    """Return the size of all slots in a job's folder."""
    return sum(_slot_sizes(job, "*/*").values())
