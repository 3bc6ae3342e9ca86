"""Arenas: files in memory that hold a job's GPU memory while the GPUs are empty, if the driver's custom
storage calls are used (docs/internals/gpu.md). There is one for each process and GPU.

cw-gpu, our helper that calls the driver, fills them. An arena has no path, and is lost when its last
descriptor closes. So a second cw-gpu, called the *guard* in this file, holds them too. If a take has to leave
the job stopped, the command `gpu-back` later reopens them through that guard.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

from cw_snapshot.snapshot.gpu.inventory import GpuContext, GpuDevice
from cw_snapshot.snapshot.gpu.pending_memory import record_name, write_records
from cw_snapshot.snapshot.kernel import procfs

FOLDER = Path("/run/cw-snapshot/gpu-arenas")
"""The folder that records, for each process that a take checkpoints into arenas, which guard holds them."""
UNKNOWN = -1
_HUGE_PAGE = 2 << 20


@dataclass(slots=True)
class Arena:
    """The file for what one process has on one GPU."""

    pid: int
    uuid: str
    fd: int
    """A descriptor of the file; -1 if all who held it have died."""
    size: int = UNKNOWN
    """How many of the file's bytes are GPU memory, once the driver has said so."""


class _ArenaHolderJson(TypedDict):
    """A file in :data:`FOLDER`."""

    guard: int
    starttime: int
    fds: dict[str, int]
    """The guard's descriptor of each arena, by the GPU's UUID."""


def stream_name(ns_pid: int, uuid: str) -> str:
    """Return the name under which a snapshot stores an arena."""
    return f"gpu/{ns_pid}/{uuid}"


def expected_sizes(
    gpus: Sequence[GpuDevice], running: Sequence[GpuContext], pids: Collection[int]
) -> dict[tuple[int, str], int] | None:
    """Return the bytes to pin for each process and GPU on which it has memory; None if that can't be told.
    Too few only slow the copy down.

    :param gpus: the job's GPUs, as :func:`job_memory.attribute_to_job` returns them.
    """
    if all(gpu.pids is not None for gpu in gpus):
        return {(context.pid, context.uuid): context.used or 0 for context in running if context.pid in pids}
    used_gpus = [gpu for gpu in gpus if gpu.used] or gpus
    # We can't tell which process uses which GPU, so each GPU's memory is divided evenly.
    if len(pids) > 1 and len(used_gpus) > 1:  # every process would need a context and room on every GPU
        return None
    return {(pid, gpu.uuid): gpu.used // len(pids) for pid in pids for gpu in used_gpus}


def create(pid: int, uuid: str, room: int) -> Arena:
    """Return a new arena of at least `room` bytes. It takes no memory until cw-gpu pins it."""
    fd = os.memfd_create("cw-arena", os.MFD_CLOEXEC)
    os.fchmod(fd, 0o600)
    os.ftruncate(fd, room + -room % _HUGE_PAGE)  # rounded up to whole huge pages
    return Arena(pid, uuid, fd)


def close(arenas: Iterable[Arena]) -> None:
    for arena in arenas:
        fd = arena.fd
        arena.fd = -1
        if fd >= 0:
            os.close(fd)


def arguments(arenas: Sequence[Arena]) -> list[str]:
    """Return the options that name these arenas to cw-gpu, which must inherit their :func:`descriptors`."""
    options = []
    for arena in arenas:
        options += ["--arena", f"{arena.pid}:{arena.fd}:{arena.size}:{arena.uuid}"]
    return options


def descriptors(arenas: Sequence[Arena]) -> list[int]:
    return [arena.fd for arena in arenas if arena.fd >= 0]


def record(arenas: Sequence[Arena], guard: int) -> None:
    """Record for `gpu-back` that the process `guard` holds these arenas, under the same descriptors as we."""
    starttime = procfs.read_stat(guard).starttime
    records = {}
    for pid in {arena.pid for arena in arenas}:
        fds = {arena.uuid: arena.fd for arena in arenas if arena.pid == pid}
        records[pid] = _ArenaHolderJson(guard=guard, starttime=starttime, fds=fds)
    write_records(FOLDER, records)


def forget(pids: Iterable[int]) -> None:
    """Delete the records of these processes' arenas."""
    for pid in pids:
        with suppress(procfs.ProcessGoneError):
            (FOLDER / record_name(pid)).unlink(missing_ok=True)


class RecordedArenas:
    """The arenas that a take has left for these processes, opened through the guard that holds them. The
    caller must :func:`close` them.
    """

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = pids
        self._guards: set[tuple[int, int]] = set()
        self.arenas: list[Arena] = []
        for pid in pids:
            with suppress(procfs.ProcessGoneError, FileNotFoundError):
                holder: _ArenaHolderJson = json.loads((FOLDER / record_name(pid)).read_text())
                guard = (holder["guard"], holder["starttime"])
                self._guards.add(guard)
                self.arenas += [Arena(pid, uuid, _reopen(*guard, fd)) for uuid, fd in holder["fds"].items()]

    def release(self) -> None:
        """End the guard, which frees the arenas. Call it once the processes have their GPU memory back."""
        forget(self._pids)
        for pid, starttime in self._guards:
            with suppress(ProcessLookupError):
                if procfs.is_running(pid, starttime):
                    os.kill(pid, signal.SIGKILL)


def _reopen(guard: int, starttime: int, fd: int) -> int:
    """Open a guard's descriptor; -1 if the guard has died. Its folder in /proc is opened before the check, so
    that we never open a file of a process that has got its pid since.
    """
    with suppress(FileNotFoundError, ProcessLookupError):
        folder = os.open(f"/proc/{guard}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            if procfs.is_running(guard, starttime):
                return os.open(f"fd/{fd}", os.O_RDWR | os.O_CLOEXEC, dir_fd=folder)
        finally:
            os.close(folder)
    return -1
