"""What `test_health_issues.py` shares with other tests."""

from __future__ import annotations

import subprocess
from pathlib import Path


def build_nvml(folder: Path) -> Path:
    path = folder / "nvml.so"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", path, Path(__file__).with_name("fake_nvml.c")], check=True
    )
    return path
