"""What `test_written_files.py` shares with other tests."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

FRESH_FILES = (sys.executable, Path(__file__).parents[1] / "jobs/fresh_files.py")


@pytest.fixture
def segments() -> Iterator[Path]:
    """The first part of the names of shared memory. Ask for it first, so that it outlasts the job."""
    with tempfile.TemporaryDirectory(prefix="cw-test-", dir="/dev/shm") as made:
        yield Path(made, "batch")
