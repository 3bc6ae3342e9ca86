"""Measuring this machine's speed at the operations that make up a pause. Takes about 120 ms.

Each figure is the fastest of several tries, since other load on the machine can only slow a try down. No
figure may be computed so that such load makes it look faster: the fastest one ever measured is kept for later
predictions.

It times a fork, an in-memory file and reads of /proc, and keeps the results in `STATE_DIR/machine.json`. It
runs after a boot, again seconds later, and then backs off to every 10 minutes.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable

from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.preflight.prediction.predict import Calibration

_FORK_BYTES = 128 << 20
_WRITE_BYTES = 8 << 20
_FORK_TRIES = 5
_WRITE_TRIES = 3
_PROC_READ_TRIES = 5
_PROC_READS = 100
_MOST_OF_A_FORK = 0.2
"""The largest fraction of a test fork's time that we subtract as fixed cost when computing the cost per page.
The fixed cost is timed with a fork without the test pages, which normally takes 4 to 8 % as long; much more
means that other load disturbed it.
"""


def measure() -> Calibration:
    """Measure and return this machine's speed at forking, writing to memory and reading /proc, from which
    pauses are predicted.

    :raises OSError: no process can be started, or no memory is left for it.
    """
    empty = _best(_FORK_TRIES, _fork)
    with mmap.mmap(-1, _FORK_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) as memory:
        memory.madvise(mmap.MADV_NOHUGEPAGE)
        for offset in range(0, _FORK_BYTES, PAGE_SIZE):
            memory[offset] = 1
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
    zeros = bytes(_WRITE_BYTES)
    fd = os.memfd_create("cw-pace", os.MFD_CLOEXEC)
    try:
        begin = time.perf_counter()
        os.write(fd, zeros)
        return time.perf_counter() - begin
    finally:
        os.close(fd)


def _read_proc() -> float:
    """Return the seconds that reading /proc/self/stat many times takes. This is our measure of how fast
    criu's many small kernel queries are on this machine.
    """
    begin = time.perf_counter()
    for _ in range(_PROC_READS):
        fd = os.open("/proc/self/stat", os.O_RDONLY | os.O_CLOEXEC)
        os.read(fd, PAGE_SIZE)
        os.close(fd)
    return time.perf_counter() - begin
