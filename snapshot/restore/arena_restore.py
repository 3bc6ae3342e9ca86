"""The arenas of one restore: GPU memory that a take stored apart from the processes (take/arena_take.py).

The arenas are allocated and pinned once before any task exists, as a test and to place their pages. Each
arena goes to the GPU that replaces the GPU of the take.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from cw_snapshot.snapshot.files.sink import FileSink
from cw_snapshot.snapshot.gpu import arenas, cuda
from cw_snapshot.snapshot.gpu.arenas import Arena
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.restore.errors import RestoreRefusedError


class NoRoomForArenasError(RestoreRefusedError):
    """The restore must load the job's GPU memory into host memory first, and too little host memory is free;
    nothing was started.

    Fix: free memory, or raise the memory limit of this command or of the agent.
    """

    code = "no-room-for-arenas"


class ArenasNotPinnedError(RestoreRefusedError):
    """The GPU driver could not prepare the copy of the job's memory to the GPUs; nothing was started.

    Fix: read the driver's answers in this error's evidence. The copy needs a few hundred MiB free on each
    GPU, besides the job's memory.
    """

    code = "arenas-not-pinned"


class RestoredArenas:
    """Makes the arenas of a tree, for the restore to fill. The caller must :meth:`close` them.

    :param stored: the metadata's list of arenas.
    :param pairs: maps the UUID of each GPU at the take to that of its replacement, if they differ.
    """

    def __init__(self, stored: Sequence[Mapping[str, Any]], pairs: Mapping[str, str]) -> None:
        self._stored, self._pairs = stored, pairs
        self._arenas: list[Arena] = []
        self.sinks: dict[str, FileSink] = {}
        """The writer of each arena, by its name in the snapshot."""

    def check_room(self) -> None:
        """Raise :class:`NoRoomForArenasError` unless they fit into our memory limits."""
        needed = sum(one["bytes"] for one in self._stored)
        if short := [str(group) for group in cgroups.memory_of([os.getpid()]) if group.headroom < needed]:
            raise NoRoomForArenasError(evidence=[f"{needed >> 20} MiB are needed", *short])

    def allocate(self, limit: timedelta) -> None:
        """Make the arenas, once, and give them pages next to their GPUs.

        :raises ArenasNotPinnedError: the driver refuses what the copy to the GPUs will need.
        """
        if self._arenas:
            return
        for one in self._stored:
            arena = arenas.create(one["pid"], self._pairs.get(one["uuid"], one["uuid"]), 0)
            arena.size = one["bytes"]
            self._arenas.append(arena)
            self.sinks[arenas.stream_name(one["pid"], one["uuid"])] = FileSink(arena.fd, arena.size)
        if evidence := cuda.allocate(self._arenas, limit):
            raise ArenasNotPinnedError(evidence=evidence)

    def of(self, pids: Mapping[int, int]) -> list[Arena]:
        """Return the arenas of the restored processes.

        :param pids: maps their pids in the job's pid namespace to those in ours.
        """
        return [replace(arena, pid=pids[arena.pid]) for arena in self._arenas]

    def close(self) -> None:
        while self.sinks:
            self.sinks.popitem()[1].close()
        arenas.close(self._arenas)
