"""Lets a test say how far a job may train."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from pathlib import Path


def allowed_steps(file: Path) -> Iterator[int]:
    """Count from 1. The file has the last step that may run, and then "end" if the training ends there."""
    for step in itertools.count(1):
        while step > int((words := file.read_text().split())[0]):
            if "end" in words:
                return
            time.sleep(0.05)
        time.sleep(1)  # or a restored job could reach the step of the death before it has the plan
        yield step
