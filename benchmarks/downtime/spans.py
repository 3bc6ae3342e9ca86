"""What the benchmark measures, and what it needs of a scheduler."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

SCRIPT = Path(__file__).parents[1] / "jobs/interrupted.py"
MEGABITS = 1000
CACHE_SIZE = "8G"
_LONGEST_WAIT = 120

Share = Literal["scheduler", "ours", "engine", "job"]
"""Whose time a phase is. `engine` is the take or the restore, and `ours` all else of cw-snapshot."""


class Training(NamedTuple):
    name: str
    """The script's MODEL."""
    ranks: int
    """Each has its own node."""
    start_seconds: float = 0
    """For so long each start waits before the script runs, as for modules or an image."""


TRAININGS = (Training("small", 2), Training("large", 2), Training("fsdp", 2), Training("trainer", 1))
"""The product was tuned only to the first."""


class Phase(NamedTuple):
    name: str
    share: Share
    seconds: float


@dataclass
class Span:
    """Phases that follow each other without a gap. Instants are those of `time.time`."""

    ends_at: float
    phases: list[Phase] = field(default_factory=list)

    def until(self, instant: float, name: str, share: Share) -> Span:
        """Add a phase. It is empty if the one before has outlasted it."""
        seconds = max(0.0, instant - self.ends_at)
        self.phases.append(Phase(name, share, seconds))
        self.ends_at += seconds
        return self

    def seconds(self, *shares: Share) -> float:
        """Return the time of these shares, or of all."""
        return sum(phase.seconds for phase in self.phases if phase.share in shares or not shares)


class Round(NamedTuple):
    notice: Span
    restart: Span
    death: Span
    saved_bytes: int
    """The job's memory in its snapshot; 0 for the peer."""


class Scheduler(Protocol):
    """A cluster with cw-snapshot, and with the S3 server behind its link."""

    def run_round(self, training: Training, *, is_protected: bool) -> Round:
        """Take a new job through the three spans, and end it. Fail if it has not gone on from its save."""


class JobEvent(NamedTuple):
    """A line of the script."""

    rank: int
    at: float
    step: int


class JobEvents:
    """The events in a job's output."""

    def __init__(self, read_output: Callable[[], str]) -> None:
        self._read_output = read_output

    def after(self, instant: float, what: str) -> list[JobEvent]:
        lines = re.findall(rf"(?m)event (\d+) {what} ([\d.]+) (\d+)$", self._read_output())
        events = (JobEvent(int(rank), float(at), int(step)) for rank, at, step in lines)
        return sorted((event for event in events if event.at > instant), key=lambda event: event.at)

    def wait(self, instant: float, what: str, count: int = 1) -> JobEvent:
        """Return the event of this kind that is the `count`th since that instant."""
        give_up_at = time.monotonic() + _LONGEST_WAIT
        while len(events := self.after(instant, what)) < count:
            assert time.monotonic() < give_up_at, f"no `{what}` in:\n{self._read_output()[-3000:]}"
            time.sleep(0.25)
        return events[count - 1]

    def add_own_save(self, span: Span, training: Training) -> Span:
        """Add the phases of a job that saves itself at its signal."""
        begun = span.ends_at
        span.until(self.wait(begun, "signalled").at, "signal", "scheduler")
        return span.until(self.wait(begun, "saved", training.ranks).at, "checkpoint", "job")

    def add_own_start(self, span: Span, training: Training, first_placed_at: float) -> Span:
        """Add the phases of a job that starts again from its checkpoint, up to its first step.

        :param first_placed_at: when the first rank got its node. It may start before the last has one.
        """
        begun = span.ends_at
        started = self.wait(first_placed_at, "started", training.ranks)
        span.until(begun + training.start_seconds, "script", "job").until(started.at, "launch", "scheduler")
        ready = self.wait(begun, "ready", training.ranks)
        assert ready.step, "the job has not found its checkpoint"
        span.until(self.wait(begun, "downloading", training.ranks).at, "imports and model", "job")
        span.until(self.wait(begun, "downloaded", training.ranks).at, "download", "job")
        span.until(ready.at, "load", "job")
        return span.until(self.wait(begun, "step").at, "step", "job")

    def add_resumed_step(self, span: Span, allocated_at: float) -> Span:
        """Add the rest of the step in which a restored job was saved."""
        step = self.wait(allocated_at, "step")
        assert not self.after(allocated_at, "started"), "the job has started from the top"
        return span.until(step.at, "step", "job")
