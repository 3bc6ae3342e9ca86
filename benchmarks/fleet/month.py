"""A month of 5,000 jobs on a virtual clock: how many are overdue, and how full the repository gets.

The timetable and the rules of both budgets are the product's. The takes, retention, expiry and prunes are
models: a take lasts 40 s and stores 30 GiB for each GPU, and deleted data is freed four hours later.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from itertools import count
from random import Random

from benchmarks.fleet import trace
from benchmarks.report import Report, Row, at_most, options_of
from cw_snapshot.coordinator.policy.budgets import storage
from cw_snapshot.coordinator.policy.budgets.admission import TakeAdmission
from cw_snapshot.coordinator.policy.budgets.bandwidth import TakeDemand
from cw_snapshot.coordinator.policy.budgets.storage import OwnersJob, SizedSnapshot
from cw_snapshot.coordinator.policy.config.model import KEPT, PolicyDocument
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import JobTiming, RunOutcome, ScheduledJob
from cw_snapshot.coordinator.policy.timetable import Timetable
from cw_snapshot.coordinator.protocol.lifecycle.start import fresh_until
from cw_snapshot.coordinator.records.fleet_report import ReleasedBytes
from cw_snapshot.storage.format.commit import SnapshotRef

_HOUR = 3600
_TICK = 10
_ROUND = 300
_TIMING = JobTiming(every=_HOUR, start_after=300)
_FREED_AFTER = 4 * _HOUR


@dataclass(frozen=True, slots=True)
class Outcome:
    overdue_share: float
    most_stored: int
    uploaded: int
    refused_share: float
    """Of the time."""


class SimulatedFleet:
    """:param bandwidth, budget: as in the policy file, in bytes for each running job."""

    def __init__(self, jobs: int, bandwidth: int, budget: int, seed: int = 0) -> None:
        self.budget = jobs * budget
        self._size = jobs
        self._random = Random(seed)  # noqa: S311
        self._numbers = count()
        self._admission = TakeAdmission()
        policies = [{"name": "all", "selector": {"job_id": "*"}}]
        document = PolicyDocument(version=1, bandwidth=jobs * bandwidth, policies=policies)
        self._admission.set_policy(document)
        self._table = Timetable(document.most_takes)
        self._table.admit = self._admission.admit
        self._demands: dict[str, TakeDemand] = {}
        self._scheduled: dict[str, ScheduledJob] = {}
        self._job_ends: list[tuple[float, str, bool]] = []
        self._take_ends: deque[tuple[float, str]] = deque()
        self._expiries: list[tuple[float, OwnersJob]] = []
        self._snapshots: dict[OwnersJob, list[SizedSnapshot]] = {}
        self._ended: dict[OwnersJob, float] = {}
        self._released: deque[ReleasedBytes] = deque()
        self._deleted = 0
        """The bytes that retention and expiry have deleted since the last round."""
        self._stored = 0
        self._uploaded = 0

    def run(self, days: float) -> Outcome:
        overdue = 0
        refusing = 0
        most_stored = 0
        rounds = round(days * 24 * _HOUR / _ROUND)
        for began in range(0, rounds * _ROUND, _ROUND):
            self._replace_ended_jobs(began)
            self._keep_storage(began)
            for now in range(began, began + _ROUND, _TICK):
                self._end_takes(now)
                for start in self._table.start_due(Instant(now, now)):
                    self._take_ends.append((now + trace.TAKE_SECONDS, start.job))
            overdue += sum(
                now > fresh_until(demand.safe_at, _HOUR, trace.TAKE_SECONDS)
                for demand in self._demands.values()
            )
            refusing += bool(self._admission.refused_owners)
            most_stored = max(most_stored, self._stored)
        return Outcome(overdue / rounds / self._size, most_stored, self._uploaded, refusing / rounds)

    def _replace_ended_jobs(self, now: float) -> None:
        while self._job_ends and self._job_ends[0][0] <= now:
            _, job, succeeds = heappop(self._job_ends)
            key = self._demands.pop(job).owner, job
            del self._scheduled[job]
            if key in self._snapshots:
                self._ended[key] = now
                heappush(self._expiries, (now + (2 * _HOUR if succeeds else KEPT.total_seconds()), key))
        while len(self._demands) < self._size:
            job = str(next(self._numbers))
            drawn = trace.draw(self._random)
            self._demands[job] = TakeDemand(job, f"uid:{drawn.uid}", drawn.gpus, (job,), now, None, _HOUR)
            self._scheduled[job] = ScheduledJob(job, 0, now, _TIMING)
            heappush(self._job_ends, (now + drawn.seconds, job, drawn.succeeds))
        self._admission.set_demands(self._demands)
        self._table.set_jobs(self._scheduled, {}, Instant(now, now))

    def _end_takes(self, now: float) -> None:
        while self._take_ends and self._take_ends[0][0] <= now:
            _, job = self._take_ends.popleft()
            demand = self._demands.get(job)
            size = demand.gpus * trace.BYTES_OF_GPU if demand else 0
            self._table.finish_run(job, RunOutcome.GOOD, Instant(now, now))
            self._admission.note_end(job, size, Instant(now, now))
            if demand:
                self._demands[job] = replace(demand, safe_at=now - trace.TAKE_SECONDS, last_bytes=size)
                snapshots = self._snapshots.setdefault((demand.owner, job), [])
                snapshots.append(
                    SizedSnapshot(SnapshotRef(job, str(now)), now, size, size, is_deletable=True)
                )
                self._deleted += _bytes_of(snapshots[:-2])
                del snapshots[:-2]
                self._stored += size
                self._uploaded += size

    def _keep_storage(self, now: float) -> None:
        while self._expiries and self._expiries[0][0] <= now:
            _, key = heappop(self._expiries)
            self._ended.pop(key, None)
            self._deleted += _bytes_of(self._snapshots.pop(key, ()))
        while self._released and self._released[0].at <= now - _FREED_AFTER:
            self._stored -= self._released.popleft().size
        by_budget = 0
        excess = storage.excess(self._stored, self.budget, self._released)
        if excess > 0:
            keys = {job: (owner, job) for owner, job in self._snapshots}
            for snapshot, size in list(storage.deletions(self._snapshots, self._ended, excess, now)):
                key = keys[snapshot.ref.job]
                self._snapshots[key].remove(snapshot)
                by_budget += size
                if not self._snapshots[key]:
                    del self._snapshots[key]
        self._released.append(ReleasedBytes(now, self._deleted + by_budget, by_budget))
        self._deleted = 0
        owners = storage.sizes_by_owner(self._snapshots) if self._stored > 0.8 * self.budget else {}
        self._admission.refused_owners = set(storage.owners_to_refuse(owners, self._stored, self.budget))


def _bytes_of(snapshots: Collection[SizedSnapshot]) -> int:
    return sum(snapshot.new_bytes for snapshot in snapshots)


def main() -> int:
    options = options_of(__doc__ or "").parse_args()
    fleet = SimulatedFleet(5000, bandwidth=60 << 20, budget=1400 << 30)
    days = 1 if options.quick else 30
    outcome = fleet.run(days)
    report = Report("fleet.month")
    report.add(at_most("overdue", 100 * outcome.overdue_share, unit="%", most=1))
    report.add(at_most("most_stored", 100 * outcome.most_stored / fleet.budget, unit="% of budget", most=100))
    report.add(Row("takes_refused", 100 * outcome.refused_share, "% of time"))
    report.add(Row("uploaded", outcome.uploaded / (days * 24 * _HOUR) / 2**30, "GiB/s"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
