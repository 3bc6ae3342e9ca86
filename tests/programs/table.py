"""The table of docs/reference/programs.md."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from pathlib import Path

from tests.programs.catalog import PROGRAMS

_HEAD = "| program | version | what it was doing | how taken | the take's findings | restore |"
_HEAD += " restore after 10 minutes | `migrate` |\n"
_HEAD += "|---" * 8 + "|\n"


@dataclass
class Row:
    name: str
    version: str
    doing: str
    how: str
    findings: str = "-"
    result: str = "**did not start**"
    late: str = "-"
    migrate: str = "-"


def _split(page: Path) -> tuple[str, list[Row], str]:
    before, rest = page.read_text().split(_HEAD)
    lines = rest.splitlines(keepends=True)
    end = lines.index("\n")
    return before, [Row(*line[2:-3].split(" | ")) for line in lines[:end]], "".join(lines[end:])


def read(page: Path) -> list[Row]:
    return _split(page)[1]


def record(page: Path, new: Row) -> None:
    """Put a row in. The others stay, if their tests still exist."""
    before, old, after = _split(page)
    known = {(row.name, row.how): row for row in [*old, new]}
    rows = [known[p.name, p.how] for p in PROGRAMS if (p.name, p.how) in known]
    page.write_text(before + _HEAD + "".join(f"| {' | '.join(astuple(row))} |\n" for row in rows) + after)
