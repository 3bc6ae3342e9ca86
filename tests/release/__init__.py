"""What release 0.1.0 offered keeps working. `record.py` wrote `golden/` by running that release."""

import json
from pathlib import Path
from typing import Any

RELEASE = "2a5e9ea"
PREVIOUS = "bca6b82"
"""The newest release; its agents speak protocol 4."""
GOLDEN = Path(__file__).parent / "golden"
STAND_IN = "/golden"
"""Replaces the folder of the recording in golden files."""


def golden(name: str) -> Any:
    return json.loads((GOLDEN / f"{name}.json").read_text())
