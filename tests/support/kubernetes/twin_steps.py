"""Reads what `jobs/twin.py` has written in a pod's volume."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from tests.support.engine import eventually, whole_lines

TEST_FILES = "steps:steps.*:start:starts:signalled:signals.*:strict:end:fail-*"
"""The files by which tests watch and steer their jobs. They are no results."""
DECLARATION = f"CW_HARMLESS_FILES='{TEST_FILES}'"


@dataclass(frozen=True)
class TwinSteps:
    folder: Path

    def lines(self) -> list[list[str]]:
        path = self.folder / "steps"
        return [line.split() for line in whole_lines(path.read_text())] if path.exists() else []

    @property
    def starts(self) -> int:
        return len({start for start, _ in self.lines()})

    @property
    def repeated(self) -> int:
        return len(self.lines()) - len({step for _, step in self.lines()})

    @property
    def result(self) -> str | None:
        path = self.folder / "result"
        return path.read_text() if path.exists() else None

    def wait_for(self, steps: int) -> None:
        before = len(self.lines())
        eventually(f"it makes {steps} more steps", lambda: len(self.lines()) >= before + steps)
