"""Exports and imports of adapters with the real peft: `scripts/survey`."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

CASES = Path(__file__).parents[1] / "exchange_cases.py"
PYTHON = Path(__file__).parents[3] / ".venv/survey/bin/python"


@pytest.mark.slow
def test_adapters_come_in_and_go_out(tmp_path: Path) -> None:
    assert PYTHON.exists(), "run scripts/survey --install"
    (failure,) = json.loads(subprocess.check_output([PYTHON, CASES, tmp_path, "survey_case_peft"])).values()
    if failure:
        pytest.fail(failure, pytrace=False)
