"""Gives a job back the huge pages that a take has cost it.

    python -I -m cw_snapshot.snapshot.take.huge_pages    # reads what `HugePageRanges` has noted from stdin

When a job writes to a huge page that its shadow shares, the kernel splits that page. khugepaged would need 17
hours to join 100 GB again, and meanwhile a job with random access runs half as fast. Joining takes 0.7 s for
each GiB, for which neither the take's command nor the next save should wait. So a process of its own does it.
It outlives the command, and so writes what it could not join to a log of its own.
"""

from __future__ import annotations

import json
import logging
import sys
from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

from cw_snapshot._system.launcher import NULL, PIPE, HelperMode, HelperProcess, python_module
from cw_snapshot.snapshot.kernel import cgroups, procfs
from cw_snapshot.snapshot.kernel.pagemap import Pagemap, Runs
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, ProcessGoneError
from cw_snapshot.snapshot.preflight.prediction import collapse
from cw_snapshot.snapshot.preflight.prediction.collapse import CollapseCandidate
from cw_snapshot.snapshot.preflight.prediction.tree_size import HUGE_BYTES, is_anonymous

_log = logging.getLogger(__name__)
_LEAST_BYTES = 16 << 20
"""Fewer bytes of huge pages are left to khugepaged, which joins so many in ten seconds."""
_BATCH = 32
"""How many pages are joined between two looks at the job."""
_BATCH_LIMIT = timedelta(seconds=10)


class HugePageRanges:
    """The ranges of one tree that were on huge pages before its take. Needs Linux 6.7."""

    def __init__(self) -> None:
        self._processes: list[tuple[int, int, Runs]] = []
        """The pid, start time and ranges of each process that has any."""

    def note(self, pid: int) -> None:
        """:raises ProcessGoneError: the process has exited."""
        starttime = procfs.read_stat(pid).starttime
        runs: Runs = []
        with Pagemap(pid) as pagemap:
            for mapping in procfs.mappings(pid):
                if is_anonymous(mapping) and mapping.size >= HUGE_BYTES:
                    runs += pagemap.huge_pages(mapping.start, mapping.end) or []
        if runs:
            self._processes.append((pid, starttime, runs))

    def rejoin_in_background(self, log: Path) -> None:
        """Call it once the shadows are gone. A page that they still share would be copied.

        :param log: is emptied, and gets a line for each process whose pages stay split.
        """
        processes = self._processes
        self._processes = []
        if sum(size for *_, runs in processes for _, size in runs) < _LEAST_BYTES:
            return
        command = python_module("cw_snapshot.snapshot.take.huge_pages")
        try:
            with log.open("wb") as output:
                stdio = (PIPE, NULL, output.fileno())
                helper = HelperProcess("huge pages", command, HelperMode.DAEMON, stdio=stdio)
        except OSError as error:  # the job is only slower for it
            _log.warning("the job's huge pages are not joined again: %s", error)
            return
        helper.send(json.dumps(processes).encode())
        helper.close_stdin()
        helper.reap_in_background()


def _split_pages(pid: int, runs: Runs) -> Iterator[list[CollapseCandidate]]:
    """Yield in batches the pages that are small now. One that the job has partly freed, or that it shares
    with a new fork or shadow, is left out: joining it would cost memory.
    """
    with Pagemap(pid) as pagemap:
        for run_start, run_size in runs:
            run_end = run_start + run_size
            for start in range(run_start, run_end, _BATCH * HUGE_BYTES):
                end = min(run_end, start + _BATCH * HUGE_BYTES)
                huge_runs = pagemap.huge_pages(start, end) or []
                yield [
                    CollapseCandidate(pid, base, HUGE_BYTES // PAGE_SIZE)
                    for base in range(start, end, HUGE_BYTES)
                    if not any(huge <= base < huge + size for huge, size in huge_runs)
                    if pagemap.own_pages(base, base + HUGE_BYTES).all()
                ]


def _rejoin(pid: int, starttime: int, runs: Runs) -> str:
    """Return why some pages of the process stay split; nothing if none does."""
    # The kernel copies each range into a new page, and only then frees the old ones.
    if min(group.headroom for group in cgroups.memory_of([pid])) < _BATCH * HUGE_BYTES // 4:
        return "the job is too near its memory limit"
    failed: Counter[str] = Counter()
    for batch in _split_pages(pid, runs):
        process = procfs.read_stat(pid)
        if process.starttime != starttime:
            return ""
        # In another take's pause, our work would hold up criu.
        if process.state in "Tt":
            return "the process is stopped"
        result = collapse.collapse(batch, headroom=0, limit=_BATCH_LIMIT)
        if result.stopped:
            return result.stopped
        failed += result.failed
    return ", ".join(f"the kernel has refused {count} with {name}" for name, count in failed.items())


def _main() -> None:
    for pid, starttime, runs in json.load(sys.stdin):
        try:
            why = _rejoin(pid, starttime, runs)
        except ProcessGoneError:
            continue
        except OSError as error:
            why = str(error)
        if why:
            sys.stderr.write(f"huge pages of pid {pid} stay split: {why}\n")


if __name__ == "__main__":
    _main()
