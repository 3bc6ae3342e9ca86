"""Measuring this machine's speed at the operations that make up a pause. Takes about 120 ms.

Each figure is the best of several tries: interference can only make a try slower. Interference must never
make a figure better, because the best one ever measured is kept.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable

from cw_snapshot.snapshot.cost.predict import Calibration
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE

_FORK_BYTES = 128 << 20
_WRITE_BYTES = 8 << 20
_FORK_TRIES = 5
_WRITE_TRIES = 3
_PROC_READ_TRIES = 5
_PROC_READS = 100
_MOST_OF_A_FORK = 0.2
"""The largest share of a timed fork that we count as fixed cost, and not as the cost of its test pages. A
fork without the pages takes 4 to 8 % of the time of one with them; much more is interference.
"""


def measure() -> Calibration:
    """Measure and return this machine's speed at forking, writing to memory and reading /proc, from which
    pauses are predicted.

    :raises OSError: no process can be started, or no memory is left for it.
    """
    empty = _best(_FORK_TRIES, _fork)
    with mmap.mmap(-1, _FORK_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) as memory:
        memory.madvise(mmap.MADV_NOHUGEPAGE)
        for at in range(0, _FORK_BYTES, PAGE_SIZE):
            memory[at] = 1
        filled = _best(_FORK_TRIES, _fork)
    return Calibration(
        page_seconds=page_seconds(empty, filled),
        byte_seconds=_best(_WRITE_TRIES, _write) / _WRITE_BYTES,
        look_seconds=_best(_PROC_READ_TRIES, _read_proc) / _PROC_READS,
        cores=cores(),
        measured=True,
    )


def page_seconds(empty: float, filled: float) -> float:
    """Return the seconds that a fork takes per page, from the times of one fork without the test pages and
    one with them.
    """
    return (filled - min(empty, _MOST_OF_A_FORK * filled)) / (_FORK_BYTES // PAGE_SIZE)


def cores() -> int:
    """Return the number of CPUs that we may use."""
    return len(os.sched_getaffinity(0))


def _best(tries: int, work: Callable[[], float]) -> float:
    return min(work() for _ in range(tries))


def _fork() -> float:
    """Return the seconds that forking this process takes."""
    begin = time.perf_counter()
    pid = os.fork()
    if not pid:
        os._exit(0)
    forked = time.perf_counter()
    os.waitpid(pid, 0)
    return forked - begin


def _write() -> float:
    """Return the seconds that writing a new file in memory takes."""
    data = bytes(_WRITE_BYTES)
    fd = os.memfd_create("cw-pace", os.MFD_CLOEXEC)
    try:
        begin = time.perf_counter()
        os.write(fd, data)
        return time.perf_counter() - begin
    finally:
        os.close(fd)


def _read_proc() -> float:
    """Return the seconds that reading a process's stat file many times takes. It stands for criu's many small
    queries.
    """
    begin = time.perf_counter()
    for _ in range(_PROC_READS):
        fd = os.open("/proc/self/stat", os.O_RDONLY | os.O_CLOEXEC)
        os.read(fd, PAGE_SIZE)
        os.close(fd)
    return time.perf_counter() - begin
