"""The arenas of one restore: GPU memory that a take stored apart from the processes (take/arena_take.py).

An arena is a file in host memory that holds what one process had on one GPU. One session of cw-gpu, our
helper that calls the driver, allocates and pins the arenas before any task exists. It keeps them pinned while
they are filled, and copies each to the GPU that replaces the GPU of the take.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.sink import FileSink
from cw_snapshot.snapshot.gpu import arenas
from cw_snapshot.snapshot.gpu.arenas import Arena
from cw_snapshot.snapshot.gpu.backend import GpuStepFailedError
from cw_snapshot.snapshot.gpu.cuda import FIRST_FUTURE_PID, CudaBackend
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.restore.errors import RestoreRefusedError

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import ArenaJson, GpuProcessJson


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

    def __init__(self, stored: Sequence[ArenaJson], pairs: Mapping[str, str]) -> None:
        self._stored = stored
        self._pairs = pairs
        self._arenas: list[Arena] = []
        self._session: CudaBackend | None = None
        self.sinks: dict[str, FileSink] = {}
        """The writer of each arena, by its name in the snapshot."""

    def check_room(self) -> None:
        """Raise :class:`NoRoomForArenasError` unless the arenas fit into our memory limits."""
        needed = sum(record["bytes"] for record in self._stored)
        full_cgroups = [str(group) for group in cgroups.memory_of([os.getpid()]) if group.headroom < needed]
        if full_cgroups:
            raise NoRoomForArenasError(evidence=[f"{needed >> 20} MiB are needed", *full_cgroups])

    def pin(self, processes: Sequence[GpuProcessJson], log: Path, limit: timedelta) -> None:
        """Make the arenas, once, give them pages next to their GPUs, and pin those. From here on no page may
        be removed from their files: the GPUs would still read the old one.

        :param processes: the metadata's list of CUDA processes.
        :raises ArenasNotPinnedError: the driver refuses what the copy to the GPUs will need.
        """
        if self._arenas:
            return
        # The processes don't exist yet. cw-gpu knows them by stand-in pids until hand_over().
        future_pids = {process["pid"]: FIRST_FUTURE_PID + index for index, process in enumerate(processes)}
        for record in self._stored:
            target_gpu = self._pairs.get(record["uuid"], record["uuid"])
            arena = arenas.create(future_pids[record["pid"]], target_gpu, 0)
            arena.size = record["bytes"]
            self._arenas.append(arena)
            self.sinks[arenas.stream_name(record["pid"], record["uuid"])] = FileSink(arena.fd, arena.size)
        self._session = CudaBackend.for_later(len(processes), log, self._arenas)
        try:
            self._session.pin(limit)
        except GpuStepFailedError as error:
            raise ArenasNotPinnedError(evidence=error.evidence) from error

    def hand_over(self, names: Sequence[str]) -> CudaBackend:
        """Return the session that has pinned the arenas. The caller must end it.

        :param names: the restored processes as PID:THREAD, in the order of :meth:`pin`.
        """
        assert self._session is not None, "pin() comes first"
        self._session.adopt(names, self._pairs)
        session = self._session
        self._session = None
        return session

    def close(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            session.end()
        while self.sinks:
            _, sink = self.sinks.popitem()
            sink.close()
        arenas.close(self._arenas)
