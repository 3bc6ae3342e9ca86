"""Remembers across takes whether a job keeps changing a file that a restore can't put back. Pure.

A take sees only the time since the previous one. One write marks a job until its next take. A job that has
shown a habit stays marked through the gaps between its writes, so that its verdict does not flap.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from cw_snapshot.coordinator.records.operation_types import FileForecastJson

MOST_QUIET_TAKES = 8
"""Writes that are further apart are no habit: most failures between them would find the files unchanged."""


@dataclass(frozen=True, slots=True)
class ChangingFiles:
    evidence: str = ""
    """The file, and what happens to it; empty while the job is not marked."""
    quiet_takes: int = MOST_QUIET_TAKES + 1
    """How many takes in a row have seen no such change."""
    tolerated_takes: int = 0
    """Through how many quiet takes the job stays marked."""
    by_other_jobs: bool = False
    """Whether the mark rests on where the owner's other jobs write, which not every take looks up."""

    def after_take(self, forecast: FileForecastJson) -> ChangingFiles:
        if self.by_other_jobs and forecast.get("other_jobs") == "unknown":
            return self
        if "change" in forecast and "other_jobs" in forecast:
            return ChangingFiles(forecast["change"], by_other_jobs=True)
        evidence = forecast.get("change", "")
        if "database" in forecast:
            evidence = f"{forecast['database']}: it is an open database, which can't be declared harmless"
        if evidence:
            is_habit = self.quiet_takes <= MOST_QUIET_TAKES
            # The job's period is no multiple of the takes' interval, so a gap may be one take longer.
            tolerated = max(self.tolerated_takes, self.quiet_takes + 1) if is_habit else 0
            return ChangingFiles(evidence, 0, tolerated)
        quiet_takes = min(self.quiet_takes, MOST_QUIET_TAKES + 1) + 1
        evidence = self.evidence if quiet_takes <= self.tolerated_takes else ""
        return replace(self, evidence=evidence, quiet_takes=quiet_takes, by_other_jobs=False)
