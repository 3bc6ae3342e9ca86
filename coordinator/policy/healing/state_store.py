"""Saves and loads each job's history of automatic recoveries and migrations."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.healing.decisions import HealingState
from cw_snapshot.coordinator.policy.jobs.documents import HEALING, PolicyStateStorage, documents_in
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.typed import parse_as

SCHEMA: Final = "cw-snapshot/policy-healing/1"


@dataclass(frozen=True, slots=True)
class _HealingDocument:
    schema: Literal["cw-snapshot/policy-healing/1"]
    boot: str
    wall: float
    ticks: float
    """With `boot` and `wall`: when the document was written."""
    chart: HealingState  # released name


class HealingStateStore:
    """The documents, one for each job, that hold its history of automatic recoveries and migrations.

    :param place: a state directory, or the documents of a cluster.
    :param boot: the kernel's current boot id. The documents hold monotonic times, so those from another boot
        or machine are converted with the help of the wall clock.
    """

    def __init__(self, place: Path | PolicyStateStorage, boot: str) -> None:
        self.documents = documents_in(place)
        self.boot = boot

    def load_all(self, now: Instant) -> dict[str, HealingState]:
        """Load the histories of all jobs. A damaged one is left out; `load` reports it."""
        states = {}
        for job, document in self.documents.read_all(HEALING).items():
            with dropping(StateDamagedError):
                states[job] = self._parse(job, document, now)
        return states

    def load(self, job: str, now: Instant) -> HealingState:
        """Load a job's history of automatic recoveries and migrations. It is empty if the job has none.

        :raises StateDamagedError, ClusterStoreUnreachableError: the document is unreadable.
        """
        document = self.documents.read(HEALING, job)
        return HealingState() if document is None else self._parse(job, document, now)

    def _parse(self, job: str, document: object, now: Instant) -> HealingState:
        saved = parse_as(self.documents.place(HEALING, job), document, _HealingDocument)
        if saved.boot == self.boot:
            return saved.chart
        # When it was saved, on this boot's monotonic clock; never in the future.
        saved_at = min(now.ticks, now.ticks_at(saved.wall))
        return saved.chart.shifted(saved_at - saved.ticks)

    def save(self, job: str, state: HealingState, now: Instant) -> None:
        document = {"schema": SCHEMA, "boot": self.boot, **now._asdict(), "chart": asdict(state)}
        self.documents.write(HEALING, job, document)
