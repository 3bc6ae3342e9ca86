"""The environment that scripts/setup makes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def test_nothing_beside_the_checkout_can_be_imported() -> None:
    asked = [sys.executable, "-I", "-c", "import sys; print(*sys.path, sep='\\n')"]
    searched = {Path(line) for line in subprocess.check_output(asked, text=True).splitlines()}
    assert searched.isdisjoint(Path(__file__).resolve().parents)
