"""The policy runner's part in counting what becomes of unchanged jobs at preemptions and failures (P16)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from prometheus_client import Metric

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import UNCHANGED_LABEL
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.fleet.repeating import repeat
from cw_snapshot.coordinator.policy.metric_help import counter
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import CAUSES
from cw_snapshot.coordinator.records.kubernetes.run_record import RUN_LABEL
from cw_snapshot.coordinator.records.outcome_totals import OutcomeTotals, fold_outcomes, read_totals
from cw_snapshot.coordinator.records.store.interface import ClusterStore, ClusterStoreUnreachableError

_READ_SECONDS = 10.0
_FOLD_SECONDS = 300.0
"""Folding rewrites a large document, and etcd keeps each version until its next compaction."""


class OutcomeCounter:
    """Folds the recorded outcomes while this runner leads, and has their metric."""

    def __init__(self, store: ClusterStore, leads: Callable[[], bool], log: Callable[[str], None]) -> None:
        self.store = store
        self.unchanged_jobs: set[str] = set()
        """Those among this runner's jobs, by id."""
        self._leads = leads
        self._log = log
        self._totals: OutcomeTotals | None = None
        self._folded_at = -math.inf

    async def run(self) -> None:
        """Work until cancelled."""
        await repeat(
            "outcomes can't be counted",
            lambda: asyncio.to_thread(self.renew),
            _READ_SECONDS,
            self._follow_election,
            self._log,
        )

    def _follow_election(self) -> bool:
        if not self._leads():
            self._totals = None  # they would be old when this runner leads again, and the counter would fall
        return self._leads()

    def renew(self) -> None:
        with dropping(ClusterStoreUnreachableError):  # the runner reports that once, for all its work
            self._totals = read_totals(self.store, runtime.time())
            if runtime.monotonic() - self._folded_at > _FOLD_SECONDS:
                self._folded_at = runtime.monotonic()
                fold_outcomes(self.store, runtime.time())

    def note_jobs(self, jobs: Sequence[RunningJob]) -> None:
        self.unchanged_jobs = {job.id for job in jobs if job.labels.keys() & {UNCHANGED_LABEL, RUN_LABEL}}

    def families(self) -> list[Metric]:
        if self._totals is None or not self._leads():
            return []
        # Each series begins at 0, or Prometheus would not see its first increase.
        counts = {(outcome.value, cause.value): 0 for outcome, causes in CAUSES.items() for cause in causes}
        family = counter("job_outcomes_total")
        for labels, count in {**counts, **self._totals.counts()}.items():
            family.add_metric(labels, count)
        return [family]
