"""Loops of accelerate and peft, killed and resumed with accelerate's own checkpoints and with ours."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.tensors.case_server import CaseServer, cases_of, serving

CASES = Path(__file__).parents[1] / "accelerate_setups.py"
PYTHON = Path(__file__).parents[3] / ".venv/survey/bin/python"


@pytest.fixture(scope="module")
def server() -> Iterator[CaseServer]:
    assert PYTHON.exists(), "run scripts/survey --install"
    with serving(PYTHON, CASES) as started:
        yield started


@pytest.mark.parametrize("case", cases_of(CASES))
def test_ours_is_never_worse_in_silence(server: CaseServer, case: str, tmp_path: Path) -> None:
    server.run(case, tmp_path)
