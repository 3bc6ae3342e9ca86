"""Check that a restored job makes progress: every rank uses CPU time, and nothing has failed."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.records.jobs.local import JobStore, JobView
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.kernel.tree import TreeProcess

_POLL = timedelta(milliseconds=100)


@dataclass(frozen=True, slots=True)
class RankActivity:
    """The activity of one rank during a drill. For a job without ranks, that of all its processes
    together.
    """

    rank: int | None
    processes: int
    cpu_seconds: float


@dataclass(slots=True)
class DrillReport:
    """The result of a drill."""

    job: str
    snapshot: str
    restore_seconds: float = 0.0
    watched_seconds: float = 0.0
    ended: str = ""
    """How the job ended while it was watched; empty if it kept running."""
    ranks: list[RankActivity] = field(default_factory=list)
    output_bytes: int = 0
    """How many bytes the job wrote to its logs."""
    changed_files: list[str] = field(default_factory=list)
    """The job's files that have changed since the snapshot, which has no copy of them. The drill used them as
    they are now; a real restore needs `--files` to say what to do.
    """
    read_only: list[str] = field(default_factory=list)
    """File systems that could only be protected by making them read-only."""
    problems: list[str] = field(default_factory=list)
    same_step: dict[str, Any] | None = None
    """With --same-step, `asdict` of a `DrilledReplay`."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def check_progress(report: DrillReport, stores: Sequence[JobStore], run_for: timedelta) -> None:
    """Watch a drill's restored job for `run_for`, and record in the report each rank's CPU time, and whether
    the job ended.

    :param stores: the job records of each of its trees.
    """
    log_bytes_before = _log_bytes(report.job, stores)
    living_processes: list[TreeProcess] = []
    for store in stores:
        with suppress(tree.TreeGoneError, procfs.ProcessGoneError):  # it has ended already
            living_processes += tree.find(store.find(report.job).record.root_pid).living
    ranks = group_by_rank(living_processes, _rank)
    cpu_seconds_before = {rank: _cpu_seconds(processes) for rank, processes in ranks.items()}

    started_at = time.monotonic()
    ended_trees = _ended_trees(report.job, stores)
    while not ended_trees and time.monotonic() - started_at < run_for.total_seconds():
        time.sleep(_POLL.total_seconds())
        ended_trees = _ended_trees(report.job, stores)
    report.watched_seconds = round(time.monotonic() - started_at, 3)
    report.output_bytes = _log_bytes(report.job, stores) - log_bytes_before

    if ended_trees:
        report.ended = ended_trees[0].describe()
        report.problems += [
            f"the job {view.describe()}" for view in ended_trees if view.exit_code != 0 or view.signal
        ]
        return

    for rank, processes in ranks.items():
        cpu_seconds = _cpu_seconds(processes) - cpu_seconds_before[rank]
        report.ranks.append(RankActivity(rank, len(processes), round(cpu_seconds, 6)))
        if cpu_seconds <= 0:
            name = "the job" if rank is None else f"rank {rank}"
            pids = ", ".join(str(process.ns_pid) for process in processes)
            report.problems.append(f"{name} (pid {pids}) used no CPU time")


def _ended_trees(job: str, stores: Sequence[JobStore]) -> list[JobView]:
    """Return the trees that have ended."""
    views = (store.find(job) for store in stores)
    return [view for view in views if not view.runs]


def group_by_rank(
    members: Sequence[TreeProcess], rank_of: Callable[[TreeProcess], int | None]
) -> dict[int | None, list[TreeProcess]]:
    """Group processes by the rank in their environment. Without ranks, all form one group."""
    by_rank: dict[int | None, list[TreeProcess]] = {}
    for member in members:
        by_rank.setdefault(rank_of(member), []).append(member)
    if len(by_rank) > 1:
        by_rank.pop(None, None)  # launchers, which only wait
    return dict(sorted(by_rank.items(), key=lambda group: group[0] or 0))


def _rank(member: TreeProcess) -> int | None:
    with suppress(OSError, ValueError):
        for variable in Path(f"/proc/{member.pid}/environ").read_bytes().split(b"\0"):
            if variable.startswith(b"RANK="):
                return int(variable.removeprefix(b"RANK="))
    return None


def _cpu_seconds(members: Sequence[TreeProcess]) -> float:
    """Return the total CPU seconds that these processes have used. They are read in nanoseconds, from
    schedstat, because a rank that mostly sleeps uses very little.
    """
    nanoseconds = 0
    for member in members:
        with suppress(procfs.ProcessGoneError, OSError):
            for thread in procfs.thread_ids(member.pid):
                path = f"/proc/{member.pid}/task/{thread}/schedstat"
                nanoseconds += int(Path(path).read_text().split()[0])
    return nanoseconds / 1e9


def _log_bytes(job: str, stores: Sequence[JobStore]) -> int:
    """Return the total size in bytes of the logs of all trees."""
    total = 0
    for store in stores:
        with suppress(OSError):
            total += Path(store.find(job).record.log).stat().st_size
    return total
