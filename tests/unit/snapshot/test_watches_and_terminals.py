"""Reading inotify's fdinfo, and choosing numbers for restored terminals."""

from __future__ import annotations

import os
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.files.special import terminals, watches
from cw_snapshot.snapshot.kernel import work_folder
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT

LINE = (
    "inotify wd:a ino:1f sdev:10300101 mask:2 ignored_mask:0 fhandle-bytes:2 fhandle-type:81 f_handle:beef\n"
)


def test_watches_with_and_without_a_handle() -> None:
    bare, full = watches.parse("ino:\t5\ninotify wd:1 ino:2 sdev:3 mask:4 ignored_mask:0 \n" + LINE)
    assert bare == watches.InotifyWatch(3, 2, b"")
    assert (full.st_dev, full.inode) == (os.makedev(259, 257), 31)
    assert full.handle == b"\2\0\0\0\x81\0\0\0\xbe\xef"


@settings(derandomize=True, deadline=None)
@given(st.integers(0, len(LINE)), st.integers(0, 9), st.text("0f: \nx"))
def test_a_damaged_line_does_not_hide_the_next(at: int, dropped: int, text: str) -> None:
    assert watches.parse(f"{LINE[:at]}{text}{LINE[at + dropped :]}\n{LINE}")[-1:] == watches.parse(LINE)


def test_only_terminals_that_criu_cannot_get_are_moved() -> None:
    assert terminals.new_numbers({0, 5}, {1}) == {}
    assert terminals.new_numbers({0, 32, 90}, {0, 31}) == {0: 30, 90: 29}


def test_a_new_number_stays_in_reach_when_other_terminals_are_closed() -> None:
    assert terminals.new_numbers({0}, {0, 1}) == {0: 31}
    assert terminals.new_numbers({0}, range(40)) == {0: 71}, "no such number is free"


@pytest.mark.timeout(30)
def test_a_restore_that_hangs_with_the_lock_blocks_no_take_and_no_restore(
    tmp_path, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(work_folder, "PARENT", tmp_path)
    limit = timedelta(milliseconds=50)
    with (
        terminals._numbering_lock(ROOT, limit),
        work_folder.registration_lock(),
        terminals._numbering_lock(ROOT, limit),
    ):
        assert work_folder.work_folders() == []
    assert caplog.text.count("going on without it") == 1
