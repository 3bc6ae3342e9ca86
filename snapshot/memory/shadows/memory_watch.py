"""Watching a job's free memory during a take, and killing its shadows before that memory runs out.

Each page that the job writes while it has shadows is copied, and so uses extra memory. If memory runs out,
the kernel kills a shadow and not the job (oom_score_adj 1000), but it first slows the job down by reclaiming
memory. And a monitor of the job's own may end it sooner still. So we kill the shadows earlier, which loses
the snapshot. That is the last resort: a job is resumed only once its shadows are expected to fit
(snapshot/preflight/job/shadow_budget.py).
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.kernel.cgroups import MemoryGroup

_RESERVE_PARTS = 32
"""The divisor that gives a job's memory reserve from its memory limit. The reserve also has a lower and an
upper bound.
"""
_LEAST_RESERVE = 16 << 20
_LARGEST_RESERVE = 512 << 20
"""The upper bound, in bytes, of a job's memory reserve. It is also at most half of what was free when the
job was stopped.
"""
_MARGIN_PARTS = 12
"""The divisor that gives the margin from a limit. Ray's monitor kills at 95 % of it, and earlyoom at 90 %."""
_FASTEST_WRITER = 8 << 30
"""The highest rate, in bytes per second, at which we assume that a job's writes use up memory while it has
shadows; it sets how often free memory is checked. A CPU copies on write at about 1 GiB/s.
"""
_LONGEST_WAIT = 0.25
_SHORTEST_WAIT = 0.005


class MemoryShortError(CwError):
    """The job came close to its memory limit while the take read its pages. The take dropped its shadows
    (copy-on-write forks) to prevent an OOM kill; the snapshot is lost, but the job keeps running.

    Fix: raise the job's memory limit, take when the job writes less, or take with `--stop`, which needs no
    extra memory.
    """

    code = "memory-short"
    exit_code = ExitCode.LOST


class ShadowKilledForMemoryError(CwError):
    """The job's memory ran out while its pages were read, and the kernel killed a shadow (the take's
    copy-on-write fork of a process); the snapshot is lost, but the job keeps running.

    Fix: raise the job's memory limit, take when the job writes less, or take with `--stop`, which needs no
    extra memory.
    """

    code = "shadow-killed-for-memory"
    exit_code = ExitCode.LOST


def reserve(at_stop: MemoryGroup) -> int:
    """Return how many bytes of a job's memory limit no part of a take may use."""
    usual = min(max(at_stop.limit // _RESERVE_PARTS, _LEAST_RESERVE), _LARGEST_RESERVE)
    return min(usual, at_stop.headroom // 2)


def margin(with_shadows: MemoryGroup) -> int:
    """Return the job's free memory, in bytes, below which a take kills its shadows to protect the job."""
    return max(reserve(with_shadows), min(with_shadows.limit // _MARGIN_PARTS, with_shadows.headroom // 2))


def wait_seconds(spare: int) -> float:
    """Return how long the next check of the job's free memory can wait, when `spare` bytes are left before
    its shadows must be killed.
    """
    return min(_LONGEST_WAIT, max(_SHORTEST_WAIT, spare / _FASTEST_WRITER))


class MemoryWatch:
    """Watches the memory limits of a job's cgroups and machine during a take, so that its shadows can be
    killed before memory runs out. Create it before the job stops: its first reading is the baseline.

    :param pids: the processes of the job.
    """

    def __init__(self, pids: Iterable[int]) -> None:
        self._folders = cgroups.folders(pids, "memory")
        self._baseline = {group.place: group for group in self.read_limits()}
        self._reserve = {place: reserve(group) for place, group in self._baseline.items()}
        self._done = threading.Event()
        self._thread: threading.Thread | None = None
        self._exhausted_group: MemoryGroup | None = None

    def read_limits(self) -> list[MemoryGroup]:
        """Read the current memory limit and usage of the job's cgroups and of the machine."""
        return cgroups.memory_groups(self._folders)

    def spare(self) -> int:
        """Return how many bytes of memory are left for forking the shadows."""
        spare, _ = self._tightest()
        return spare

    def _tightest(self) -> tuple[int, MemoryGroup]:
        """Return the fewest bytes that any of the limits leaves above its reserve, and that limit's group."""

        def spare_in(group: MemoryGroup) -> int:
            return group.headroom - self._reserve.get(group.place, 0)

        tightest = min(self.read_limits(), key=spare_in)
        return spare_in(tightest), tightest

    def start(self, drop: Callable[[], None]) -> None:
        """Start watching the job's memory usage in the background.

        :param drop: kills the shadows; called once, when usage nears a limit.
        """
        # Only now, since the host's copy of GPU memory may have used most of what was free.
        self._reserve = {group.place: margin(group) for group in self.read_limits()}
        self._thread = threading.Thread(target=self._watch, args=(drop,), name="memory watch", daemon=True)
        self._thread.start()

    def _watch(self, drop: Callable[[], None]) -> None:
        while True:
            spare, tightest = self._tightest()
            if spare < 0:
                self._exhausted_group = tightest
                drop()
                _restore_thread_priority()
                return
            if self._done.wait(wait_seconds(spare)):
                return

    def close(self) -> None:
        self._done.set()
        if self._thread is not None:
            self._thread.join()

    def cause(self, error: Exception) -> CwError | None:
        """Return the error to report if memory pressure explains `error`, a failure to read the shadows; else
        None.
        """
        killed = killed_since(self._baseline.values(), self.read_limits())
        if killed:
            return ShadowKilledForMemoryError(evidence=[*killed, str(error)])
        if self._exhausted_group is not None:
            return MemoryShortError(evidence=[str(self._exhausted_group)])
        return None


def _restore_thread_priority() -> None:
    """Give all threads of our process the CPU priority of its main thread, after we have killed the shadows
    for lack of memory.

    A dead shadow's memory is not freed while a thread is in the middle of reading it (fs/proc/base.c,
    mem_rw). A reader with low priority might wait long for a CPU, and the job needs that memory now.
    """
    priority = os.getpriority(os.PRIO_PROCESS, os.getpid())
    for tid in os.listdir("/proc/self/task"):
        with suppress(OSError):  # it has exited
            os.setpriority(os.PRIO_PROCESS, int(tid), priority)


def killed_since(before: Iterable[MemoryGroup], after: Sequence[MemoryGroup]) -> list[str]:
    """Compare two readings of the job's memory cgroups, `before` and `after`. Return a line of text, for an
    error message, about each cgroup in which the OOM killer has killed a process in between.
    """
    kills = {group.place: group.oom_kills for group in before}
    return [
        f"{group}, {group.oom_kills - kills[group.place]} killed"
        for group in after
        if group.oom_kills > kills.get(group.place, group.oom_kills)
    ]
