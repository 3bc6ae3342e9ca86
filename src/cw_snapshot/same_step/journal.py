"""A rank's journal: a record of each step, from which a replay can skip that step.

A rank has two journals of up to 256 MiB: its own, and a copy of a peer's. A record is *whole* while it has
the model's buffers and the large results. Only a target needs those, so they are dropped from all records but
the newest three and those of the mirror's versions.

The note of a model call has its plain inputs, the checksums of the input tensors that a replay computes, its
results, what it assigned to modules, and the global random generators that it advanced.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .plan import JournalSummary

MOST_BYTES = 256 << 20
_REPORTED_STEPS = 2
"""A journal is at most one step ahead of a plan's target."""
_VERSIONS = 3
"""The mirror has two versions, and begins a third over the older."""


class StepRecord(NamedTuple):
    """All that is needed to skip one step of one rank."""

    stops: list[tuple[int, str]]
    """Steps that can't be skipped, and why: this one, or an earlier one whose result the script keeps."""
    fingerprints: Sequence[int]
    """The gate folds the earlier steps' into them. Empty if the step was interrupted before its gate."""
    notes: bytes
    """The pickled notes, followed by the random bytes of `DeterminismEvidence.nonce`.

    The nonce has no field of its own, because an older release's hook could not load such a record.
    """
    buffers: list[bytes]
    large_results: Mapping[Any, tuple[Any, bytes]] = {}
    """For a script that reads them after the optimizer's step (`ReadsAfterStep`)."""
    token: int = 0
    """Ties this record to the mirror's version after this step, if a version is made (`VersionStamp`)."""

    @property
    def size(self) -> int:
        values = (*self.buffers, *(contents for _, contents in self.large_results.values()))
        return len(self.notes) + sum(map(len, values)) + 8 * len(self.fingerprints)


class StepJournal:
    """One rank's records since the last snapshot, up to `MOST_BYTES`. Only the main thread changes them."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.records: dict[int, StepRecord] = {}
        self.needed_from = 0
        """Records of earlier steps are dropped when the next one is added."""
        self.stops: deque[tuple[int, str]] = deque(maxlen=_REPORTED_STEPS + 1)
        self.bytes = 0
        self.versions: deque[int] = deque(maxlen=_VERSIONS)
        """The newest steps after which the mirror has made a version."""
        self._whole_steps: set[int] = set()
        """The steps whose records have all that a plan's target needs."""

    def add(self, step: int, record: StepRecord) -> None:
        self.records[step] = record
        self.bytes += record.size
        # Make a new set, since a rescue reads the old set from another thread.
        self._whole_steps = self._whole_steps | {step}
        old_steps = {earlier for earlier in self._whole_steps if earlier < step - _REPORTED_STEPS}
        self._shorten(old_steps.difference(self.versions))

        for stop in sorted(record.stops):
            if not self.stops or stop > self.stops[-1]:
                self.stops.append(stop)
        self._drop_oldest_records()

    def _drop_oldest_records(self) -> None:
        """Drop the records before `needed_from` or beyond `MOST_BYTES`, but none that `summary` reports."""
        while len(self.records) > _REPORTED_STEPS:
            oldest = next(iter(self.records))
            if self.bytes <= MOST_BYTES and oldest >= self.needed_from:
                break
            self.bytes -= self.records.pop(oldest).size

    def _shorten(self, steps: set[int]) -> None:
        """Drop the buffers and large results of these steps. They can be most of a record."""
        self._whole_steps = self._whole_steps - steps
        for step in steps:
            if step not in self.records:
                continue
            whole_record = self.records[step]
            self.records[step] = whole_record._replace(buffers=[], large_results={})
            self.bytes -= whole_record.size - self.records[step].size

    @property
    def first_step(self) -> int:
        return min(self.records.copy(), default=0)

    def summary(self) -> JournalSummary:
        """Return what a plan needs of this journal. A rescue calls this from another thread."""
        records = sorted(self.records.copy().items())
        stops = list(self.stops)
        if records:
            # A step without a record can't be skipped either, so the last such step counts as a stop.
            first_step, _ = records[0]
            stops.append((first_step - 1, "the journal begins after that step"))
        fingerprints = [(step, list(record.fingerprints)) for step, record in records[-_REPORTED_STEPS:]]
        whole_steps = self._whole_steps
        tokens = [(step, record.token) for step, record in records if record.token and step in whole_steps]
        return {"rank": self.rank, "stops": stops, "fingerprints": fingerprints, "tokens": tokens}
