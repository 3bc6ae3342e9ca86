"""What a release offered keeps working. `record.py` wrote `golden/COMMIT/` by running that commit."""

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
    scenarios: tuple[str, ...]
    """Those of `scenario.py` that it can run."""
    dependencies: tuple[str, ...] = ()
    """Those that we no longer have. Only recording needs them: it imports every module."""
    lacks: tuple[str, ...] = ()
    """The parts of `record.py` that it does not have."""

    def __str__(self) -> str:
        return self.commit

    @property
    def folder(self) -> Path:
        return GOLDEN / self.commit

    def golden(self, name: str) -> Any:
        return json.loads((self.folder / f"{name}.json").read_text())


_SINCE_THE_FIFTH = ("upgraded", "slurm", "pods")
_SINCE_THE_FOURTH = ("trainers", "large", *_SINCE_THE_FIFTH)
_SINCE_THE_THIRD = ("metrics", "plugins", "chart", "tensors", "repository", "store", *_SINCE_THE_FOURTH)
_SCENARIOS = ("local", "maintenance", "nodes", "failures", "diagnostics")
RELEASES = (
    Release("2a5e9ea", "0.1.0", ("local", "nodes"), dependencies=("obstore<0.13",), lacks=_SINCE_THE_THIRD),
    Release("97428dd", "0.1.0", _SCENARIOS, lacks=_SINCE_THE_THIRD),
    Release("56b7c01c", "0.2.0", (*_SCENARIOS, "administration", "network"), lacks=_SINCE_THE_FOURTH),
    Release("a357bd17", "0.2.0", (*_SCENARIOS, "administration", "network"), lacks=_SINCE_THE_FIFTH),
    Release("c2abaf65", "0.2.0", (*_SCENARIOS, "administration", "network")),
    Release("36c95ef4", "0.3.0", (*_SCENARIOS, "administration", "network")),
)
"""The oldest first. To add one, list it here, record it, and raise the version in pyproject.toml."""
PROTOCOL_4 = "bca6b82"
"""The last commit whose agents speak protocol 4."""


def releases_with(part: str) -> list[Release]:
    return [release for release in RELEASES if part not in release.lacks]
