"""What `test_kernel_files.py` shares with other tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

JOBS = Path(__file__).parents[1] / "jobs"
HOLDER = ["/usr/bin/python3", "-S", "-c", (JOBS / "kernel_files.py").read_text()]


def assert_own_files(before: Any, after: Any) -> None:
    for name in ("thread", "thread by id", "descriptor"):
        assert after[name]["link"] == before[name]["link"]
        assert after[name]["text"].split()[:2] == before[name]["text"].split()[:2] or name == "descriptor"
        assert after[name]["inherited"] == (name == "thread")
    assert after["descriptor"]["text"].startswith("pos:")
    assert after["its network"]["text"].startswith("Inter-|")
    for name in ("ended thread", "ended process", "its descriptor"):
        assert after[name]["text"] in ("ESRCH", before[name]["text"])
