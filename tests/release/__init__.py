"""What each release has stored opens whole, and what the newest has offered keeps working.

`record.py` wrote `golden/COMMIT/` by running that commit.
"""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

GOLDEN = Path(__file__).parent / "golden"
STAND_IN = "/golden"
"""Replaces the folder of the recording in golden files."""


@dataclass(frozen=True)
class Release:
    commit: str
    version: str
    """As its pyproject.toml has it."""
    first_stores: tuple[str, ...] = ()
    """The parts of `record.py` with stored data that begin with this release. All later ones have them."""

    def __str__(self) -> str:
        return self.commit

    @property
    def folder(self) -> Path:
        return GOLDEN / self.commit

    def golden(self, name: str) -> Any:
        return json.loads((self.folder / f"{name}.json").read_text())


RELEASES = (
    Release("2a5e9ea", "0.1.0"),
    Release("97428dd", "0.1.0"),
    Release("56b7c01c", "0.2.0", ("tensors", "repository", "store")),
    Release("a357bd17", "0.2.0", ("trainers", "large")),
    Release("c2abaf65", "0.2.0", ("upgraded", "slurm", "pods")),
    Release("36c95ef4", "0.3.0", ("files", "saves", "outcomes")),
)
"""The oldest first. To add one, list it here, record it, and raise the version in pyproject.toml."""
NEWEST = RELEASES[-1]
OFFERED = Path(__file__).parent / "offered"
"""The commands, codes, settings, API, metrics, chart values and JSON shapes of the newest release."""


def releases_with(part: str) -> tuple[Release, ...]:
    """Return the releases that store this part."""
    (first,) = (place for place, release in enumerate(RELEASES) if part in release.first_stores)
    return RELEASES[first:]


def offered(name: str) -> Any:
    return json.loads((OFFERED / f"{name}.json").read_text())
