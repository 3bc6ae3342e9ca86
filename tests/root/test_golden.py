"""Snapshots that older versions took stay restorable for ever. See golden/README.md."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator

import pytest

from tests.engine import Engine, consecutive
from tests.root.golden.make import GOLDEN, JOB, LEAST_LINES, PLACE, key_of, put_program

pytestmark = pytest.mark.root


@pytest.fixture
def place() -> Iterator[None]:
    """The job's program at its old place, for one test of this machine at a time."""
    folder = os.open(PLACE.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        shutil.rmtree(PLACE, ignore_errors=True)  # of a test that was killed
        put_program()
        yield
        shutil.rmtree(PLACE)
    finally:
        os.close(folder)


@pytest.mark.every_criu
@pytest.mark.parametrize("name", ["first", "encrypted", "places"])
def test_it_counts_on(place: None, engine: Engine, name: str) -> None:
    if key_of(name).exists():
        shutil.copyfile(key_of(name), engine.encrypt())
    shutil.rmtree(engine.repository)
    shutil.copytree(GOLDEN / name, engine.repository)
    engine.restore(f"latest:{JOB}")
    lines = engine.wait_lines(JOB, 5)
    assert consecutive(lines)
    assert int(lines[0]) >= LEAST_LINES
    engine.assert_clean()
