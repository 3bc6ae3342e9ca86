"""Collapsing a running job's small pages into huge pages to shorten the pause.

process_madvise(2) with MADV_COLLAPSE (Linux 6.1) makes the kernel copy the 512 small pages of an
aligned 2 MiB range into one huge page, in this thread and at its cost: about 2.5 s per GiB. It
needs CAP_SYS_NICE and the right to trace the process, and ignores the settings of
/sys/kernel/mm/transparent_hugepage, but not a job's own MADV_NOHUGEPAGE.

Memory grows by the pages that a range was missing. We collapse a range only if at least 3/4 of its pages are
exclusive to the process, so it grows by at most a third. Pages that forked processes still share count as
missing: the collapse would copy them for this process.

The thread that collapses keeps its usual priority: the kernel holds the job's mmap lock for writing while it
copies one range, so delaying this thread would delay the job.
"""

from __future__ import annotations

import ctypes
import errno
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap, Runs
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.preflight.prediction.collapse_json import CollapseJson
from cw_snapshot.snapshot.preflight.prediction.tree_size import HUGE_BYTES, is_anonymous

_PROCESS_MADVISE = 440
"""The number of process_madvise(2), which is the same on every architecture."""
_MADV_COLLAPSE = 25
_PAGES = HUGE_BYTES // PAGE_SIZE
LEAST_PAGES = _PAGES * 3 // 4
"""The fewest small pages that a 2 MiB range must have to be turned into a huge page, so that it grows by at
most a third.
"""
SECONDS_OF_RANGE = 0.0053
"""The seconds that turning one 2 MiB range into a huge page takes. Measured: 2 GiB took 5.5 s."""


class _IoVec(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


@dataclass(frozen=True, slots=True)
class CollapseCandidate:
    """An aligned 2 MiB range of a process's memory that has enough small pages to be worth turning into a
    huge page.
    """

    pid: int
    start: int
    pages: int
    """How many of the range's 512 small pages are present, and not shared with another process."""

    @property
    def growth_bytes(self) -> int:
        """The most memory that turning this range into a huge page adds."""
        return (_PAGES - self.pages) * PAGE_SIZE


@dataclass(slots=True)
class CollapseResult:
    """The result of collapsing a tree's small pages into huge pages."""

    candidates: int = 0
    """How many ranges of 2 MiB were worth collapsing."""
    collapsed: int = 0
    """How many ranges of 2 MiB were turned into huge pages."""
    growth_bytes: int = 0
    """The most memory that the new huge pages have added to the job."""
    failed: Counter[str] = field(default_factory=Counter)
    """For each errno name, how many 2 MiB ranges the kernel refused to turn into a huge page: EINVAL where
    the job forbids huge pages, EAGAIN for pages that are in use or pinned for DMA, ENOMEM where no huge page
    is free.
    """
    stopped: str = ""
    """Why we stopped making huge pages early, such as a time limit; empty if we tried every suitable 2 MiB
    range.
    """
    seconds: float = 0.0
    """The seconds that making the huge pages took, in one thread; an estimate if this result is only a
    prediction.
    """

    def to_json(self) -> CollapseJson:
        return {
            "candidate_bytes": self.candidates * HUGE_BYTES,
            "collapsed_bytes": self.collapsed * HUGE_BYTES,
            "growth_bytes": self.growth_bytes,
            "failed": dict(self.failed),
            "stopped": self.stopped,
            "seconds": round(self.seconds, 3),
        }


def populated_ranges(runs: Runs, start: int, end: int) -> list[int]:
    """Return the aligned 2 MiB ranges inside a mapping that have at least 3/4 of their pages in `runs`, the
    spans of pages that the process has.
    """
    pages: Counter[int] = Counter()
    for begin, size in runs:
        address = begin
        while address < begin + size:
            base = address - address % HUGE_BYTES
            stop = min(base + HUGE_BYTES, begin + size)
            pages[base] += (stop - address) // PAGE_SIZE
            address = stop
    populated = [base for base, count in sorted(pages.items()) if count >= LEAST_PAGES]
    return [base for base in populated if start <= base and base + HUGE_BYTES <= end]


def planned(candidates: Sequence[CollapseCandidate]) -> CollapseResult:
    """Predict the result of turning all candidate ranges into huge pages, if none fails."""
    growth = sum(candidate.growth_bytes for candidate in candidates)
    count = len(candidates)
    return CollapseResult(candidates=count, growth_bytes=growth, seconds=SECONDS_OF_RANGE * count)


def find(tree: Tree) -> list[CollapseCandidate]:
    """Find the 2 MiB ranges of a running tree's memory that are worth turning into huge pages. Takes 10 ms
    per GiB.
    """
    candidates: list[CollapseCandidate] = []
    for member in tree.living:
        with suppress(ProcessGoneError, PermissionError):
            candidates += _of_process(member.pid)
    return candidates


def _of_process(pid: int) -> list[CollapseCandidate]:
    candidates = []
    mappings = [
        mapping for mapping in procfs.mappings(pid) if is_anonymous(mapping) and mapping.size >= HUGE_BYTES
    ]
    with Pagemap(pid) as pagemap:
        for mapping in mappings:
            huge = pagemap.huge_pages(mapping.start, mapping.end) or []
            already_huge = {base for start, size in huge for base in range(start, start + size, HUGE_BYTES)}
            runs = pagemap.private_pages(mapping.start, mapping.end)
            for base in populated_ranges(runs, mapping.start, mapping.end):
                if base in already_huge:
                    continue
                pages = int(pagemap.own_pages(base, base + HUGE_BYTES).sum())
                if pages >= LEAST_PAGES:
                    candidates.append(CollapseCandidate(pid, base, pages))
    return candidates


def _collapse_range(pidfd: int, start: int) -> int:
    """Collapse the range at `start` into a huge page. Return 0, or an errno."""
    vector = _IoVec(start, HUGE_BYTES)
    advised_bytes = LIBC.syscall(
        ctypes.c_long(_PROCESS_MADVISE),
        ctypes.c_int(pidfd),
        ctypes.byref(vector),
        ctypes.c_size_t(1),
        ctypes.c_int(_MADV_COLLAPSE),
        ctypes.c_uint(0),
    )
    if advised_bytes == HUGE_BYTES:
        return 0
    return ctypes.get_errno() or errno.EAGAIN


def collapse(
    candidates: Iterable[CollapseCandidate],
    *,
    headroom: int,
    limit: timedelta,
    collapse_range: Callable[[int, int], int] = _collapse_range,
) -> CollapseResult:
    """Turn the candidate 2 MiB ranges into huge pages, until all are done, or time or spare memory runs out.

    :param headroom: bytes by which the job may grow.
    :param collapse_range: collapses the range at an address of a process (pidfd); tests replace it.
    """
    begin = time.monotonic()
    waiting = list(candidates)
    outcome = CollapseResult(candidates=len(waiting))
    for pid in dict.fromkeys(candidate.pid for candidate in waiting):
        try:
            pidfd = os.pidfd_open(pid)
        except ProcessLookupError:
            continue
        try:
            for candidate in (candidate for candidate in waiting if candidate.pid == pid):
                if time.monotonic() - begin > limit.total_seconds():
                    outcome.stopped = f"the time limit of {limit.total_seconds():.0f} s was reached"
                    break
                if outcome.growth_bytes + candidate.growth_bytes > headroom:
                    outcome.stopped = "memory is short"
                    break

                error = collapse_range(pidfd, candidate.start)
                if error == errno.EPERM:
                    outcome.stopped = "not permitted: CAP_SYS_NICE and CAP_SYS_PTRACE are needed"
                    break
                if error == errno.ESRCH:  # this process has exited; go on with the next
                    break
                if error:
                    outcome.failed[errno.errorcode.get(error, str(error))] += 1
                else:
                    outcome.collapsed += 1
                    outcome.growth_bytes += candidate.growth_bytes
        finally:
            os.close(pidfd)
        if outcome.stopped:
            break
    outcome.seconds = time.monotonic() - begin
    return outcome
