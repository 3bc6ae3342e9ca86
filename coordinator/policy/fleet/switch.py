"""Keeps a runner away from unchanged jobs while `cluster protection off` is in force."""

from __future__ import annotations

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.records.protection_switch import read_switch
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.errors import CwError


class ProtectionSwitchFilter:
    """:param store: the one that has the switch; None without a cluster store."""

    def __init__(self, store: ClusterStore | None) -> None:
        self._store = store
        self._is_off = False

    def __call__(self, jobs: list[RunningJob]) -> list[RunningJob]:
        """Return the jobs that a policy may take or heal now. Blocks."""
        if self._store and any(job.is_unchanged for job in jobs):
            with dropping(CwError):  # while the store is away, the last position counts
                self._is_off = read_switch(self._store).is_off
        return [job for job in jobs if not (self._is_off and job.is_unchanged)]
