"""What the clients of tests/support/jobs/short_connections.py report."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.engine import eventually, whole_lines

PROGRAM = (sys.executable, Path(__file__).parent / "jobs/short_connections.py")
RATE = "500"
"""New connections a second."""


class Calls:
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def _lines(self) -> list[str]:
        path = self.folder / "calls"
        lines = whole_lines(path.read_text()) if path.exists() else []
        errors = [line for line in lines if line.startswith("error")]
        assert not errors, errors
        return lines

    def go_on(self) -> None:
        """Wait for a hundred more answers or so."""
        before = len(self._lines())
        eventually("more are answered", lambda: len(self._lines()) >= before + 2, 60)

    def finish(self) -> int:
        """Wait until every request has its answer, and return their number."""
        (self.folder / "enough").touch()
        eventually("all are answered", lambda: self._lines()[-1].startswith("all"), 60)
        return int(self._lines()[-1].split()[1])
