"""Finds out on which terms Slurm would preempt each of many jobs, asking once for a partition or QOS."""

from __future__ import annotations

import math
from collections.abc import Sequence

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.lifecycle.protection import NoticeTerms
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob

_KEPT_SECONDS = 60.0


class NoticeTermsReader:
    """Remembers Slurm's answers for a minute."""

    def __init__(self) -> None:
        self._read_at = -math.inf
        self._is_by_qos = False
        self._qos: dict[int, str] = {}
        self._terms: dict[str, NoticeTerms | None] = {}
        """By partition or QOS."""

    def read(self, jobs: Sequence[SqueueJob]) -> dict[int, NoticeTerms]:
        """Return the terms by job number. A job is left out if it gets no notices, or Slurm does not say."""
        terms = {}
        with dropping(SlurmRefusedError):
            if jobs and runtime.monotonic() - self._read_at > _KEPT_SECONDS:
                self._renew()
            for job in jobs:
                job_terms = self._terms_of(job)
                if job_terms:
                    terms[job.number] = job_terms
        return terms

    def _renew(self) -> None:
        self._is_by_qos = slurm_queue.configuration().get("PreemptType") == "preempt/qos"
        rows = slurm_queue.rows(("JobID", "QOS"), "--states=RUNNING") if self._is_by_qos else []
        self._qos = {int(number): qos for number, qos in rows if number.isdecimal()}
        self._terms = {}
        self._read_at = runtime.monotonic()

    def _terms_of(self, job: SqueueJob) -> NoticeTerms | None:
        group = self._qos.get(job.number) if self._is_by_qos else job.partition
        if group is None:  # it has started since the listing
            return None
        if group not in self._terms:
            self._terms[group] = slurm_preemption.terms_of(job)
        return self._terms[group]
