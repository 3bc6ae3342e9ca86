"""What `test_state_in_files.py` shares with other tests."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.engine import Engine, eventually


def start(engine: Engine, code: str, *words: str | Path, cwd: Path) -> None:
    engine.job("job", [sys.executable, "-c", code, *words], cwd=cwd)
    eventually("it has begun", lambda: engine.log("job"))


def about(report: dict, folder: Path) -> set[str]:
    """Codes of the findings about what is in a folder."""
    return {finding["code"] for finding in report["findings"] if str(folder) in finding["evidence"]}
