"""The environment that scripts/setup makes."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest


def test_nothing_beside_the_checkout_can_be_imported() -> None:
    asked = [sys.executable, "-I", "-c", "import sys; print(*sys.path, sep='\\n')"]
    searched = {Path(line) for line in subprocess.check_output(asked, text=True).splitlines()}
    assert searched.isdisjoint(Path(__file__).resolve().parents)


@pytest.mark.parametrize("name", ["my clone", "clone:1"])
def test_a_place_where_no_take_could_work_is_refused_first(tmp_path: Path, name: str) -> None:
    (tmp_path / name / "scripts").mkdir(parents=True)
    script = shutil.copy(Path(__file__).parents[2] / "scripts/setup", tmp_path / name / "scripts")
    # With only these programs, a script that went on could install nothing.
    (tmp_path / "bin").mkdir()
    for program in ("bash", "date", "dirname"):
        (tmp_path / "bin" / program).symlink_to(shutil.which(program))
    done = subprocess.run([script], env={"PATH": str(tmp_path / "bin")}, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stderr.endswith(f"Move this checkout: {tmp_path / name}\n")
