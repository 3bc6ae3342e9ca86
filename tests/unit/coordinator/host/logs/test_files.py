"""The log files stay bounded, whoever writes them."""

from __future__ import annotations

import fcntl
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cw_snapshot.coordinator.host.logs.files import LogFile

LOG = LogFile("test.log", 1000)


def test_several_writers_leave_two_bounded_files_of_whole_records(tmp_path: Path) -> None:
    """Each append opens the file anew, so threads meet as processes do."""
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: LOG.append(tmp_path, f"record {number}\n  detail\n"), range(1000)))
    LOG.append(tmp_path, "record 1000\n  detail\n")
    paths = list((tmp_path / "logs").iterdir())
    assert "test.log.1" in {path.name for path in paths} <= {"test.log", "test.log.1"}
    for path in paths:
        assert path.stat().st_size < 2100
        assert re.fullmatch(r"(record \d+\n  detail\n)+", path.read_text())


def test_a_writer_that_is_stopped_while_it_rotates_neither_blocks_nor_unbounds(tmp_path: Path) -> None:
    LOG.append(tmp_path, "first\n")
    with (tmp_path / "logs/test.log").open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        for _ in range(50):
            LOG.append(tmp_path, "x" * 99 + "\n")
        assert (tmp_path / "logs/test.log").stat().st_size < 2100
    LOG.append(tmp_path, "dropped\n")
    LOG.append(tmp_path, "last\n")
    assert LOG.newest(tmp_path, 5) == "last\n"


def test_the_newest_whole_records_are_read_from_both_files(tmp_path: Path) -> None:
    assert LOG.newest(tmp_path, 100) == ""
    for text in ("a 1\n  detail\n", "a 2\n  detail\n", "b" * 1000 + "\n", "a 3\n"):
        LOG.append(tmp_path, text)
    assert LOG.newest(tmp_path, 29, ("a ",)) == "a 2\n  detail\na 3\n"
