"""Exchanging some nodes of a job for spares, in agreement with its scheduler."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from cw_snapshot.coordinator.records.cluster_records import ClusterJob, ClusterJobs
from cw_snapshot.coordinator.recovery.survey import Census, undecided
from cw_snapshot.coordinator.schedulers import Scheduler
from cw_snapshot.errors import CwError


@dataclass(frozen=True, slots=True)
class Exchange:
    """:param notes: gets what the scheduler refuses afterwards, when the job no longer depends on it."""

    job: ClusterJob
    jobs: ClusterJobs
    scheduler: Scheduler
    notes: list[str]
    plan_only: bool = False

    @contextmanager
    def of(
        self, old: Sequence[str], named: Sequence[str], found: Census, drain: str | None
    ) -> Iterator[dict[str, str]]:
        """A spare for each old node. In the end, the scheduler gets back whichever the job is not on.

        :param named: one for each, or none to let the scheduler choose.
        :param drain: the reason to drain the nodes that the job has left.
        :raises CwError: there are too few.
        """
        new = list(named)
        if old and not named:
            idle = [node for node in found.idle if node not in self.job.nodes]
            new = self.scheduler.spares(len(old), idle=idle, plan_only=self.plan_only)
        elif named and not self.plan_only:
            self.scheduler.claim(named)
        try:
            yield dict(zip(old, new, strict=True))
        finally:
            if not self.plan_only:
                self._return(old, new, drain)

    def _return(self, old: Sequence[str], new: Sequence[str], drain: str | None) -> None:
        used = [*(self.jobs.find(self.job.id) or self.job).nodes, *undecided(self.jobs, self.job.id)]
        if unused := [node for node in new if node not in used]:
            with self._noting():
                self.scheduler.give_back(unused)
        for node in old:
            if node not in used:
                with self._noting():  # the next must still be drained
                    self.scheduler.leave(node, drain)

    @contextmanager
    def _noting(self) -> Iterator[None]:
        try:
            yield
        except CwError as error:
            self.notes.append(" ".join([error.message, *error.evidence]))
