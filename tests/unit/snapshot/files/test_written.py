"""Large written files: each is carried, proven to begin as it did at the stop, or refused."""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.files.contents import FileContents, devices_below
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.files.restore.comparison import decide_all
from cw_snapshot.snapshot.files.restore.rules import FileAction, FilePolicy
from cw_snapshot.snapshot.files.take import copy_selection, file_capture, mtimes
from cw_snapshot.snapshot.files.take.large_files import LargeFiles
from cw_snapshot.snapshot.images.metadata.describe import RootProcessInfo
from cw_snapshot.snapshot.preflight import restorability
from tests.support.snapshot.file_capture import ROOT, completed, content, record

MIB = 1 << 20
TICK = 0.03
BETWEEN_SAMPLES = 100_000
CHOICES = (FilePolicy.REWIND, FilePolicy.REDIRECT)


def table(folder: Path, name: str = "table") -> Path:
    path = folder / name
    with path.open("wb") as file:
        file.truncate(20 * MIB)
    time.sleep(TICK)
    return path


def append(path: Path) -> None:
    with path.open("ab") as file:
        file.write(b"record")


def update(path: Path) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"x", BETWEEN_SAMPLES)
    append(path)


def taken(path: Path, *flags: int, meanwhile: Callable[[Path], None] = lambda _: None) -> list[FileRecord]:
    stopped = file_capture.capture_in_pause(
        [record(path, one, id=n) for n, one in enumerate(flags)], ROOT, set()
    )
    meanwhile(path)
    return completed(stopped)


def acts(records: list[FileRecord]) -> list[FileAction]:
    return [decide_all(records, policy)[0].act for policy in CHOICES]


def warning(records: list[FileRecord]) -> str:
    (found,) = restorability.findings(records, [], ROOT, RootProcessInfo(False, {}, 0.0, 0), (), goes_on=True)
    assert found.code == "written-in-place" and "carry_size" in found.fix
    return found.evidence


@pytest.mark.parametrize("flags", [(os.O_RDWR,), (os.O_WRONLY, os.O_RDONLY), (os.O_WRONLY, os.O_RDWR)])
def test_only_a_file_that_has_merely_grown_is_cut_back(lasting: Path, flags: tuple[int, ...]) -> None:
    records = taken(path := table(lasting), *flags)
    assert "appending to the file does no harm" in warning(records)
    append(path)
    assert acts(records) == [FileAction.REWIND, FileAction.REDIRECT]
    assert not any(decision.unproven for decision in decide_all(records, FilePolicy.REWIND))
    update(path)
    assert acts(records) == [FileAction.REFUSE] * 2


@pytest.mark.parametrize("name", ["table", "model.tmp"])
def test_a_hash_of_later_bytes_is_no_proof(lasting: Path, name: str) -> None:
    records = taken(path := table(lasting, name), os.O_RDWR, meanwhile=update)
    assert acts(records) == [FileAction.REFUSE] * 2
    assert "carry_size" in decide_all(records, FilePolicy.REWIND)[0].why
    path.rename(lasting / "model")
    assert acts(records) == [FileAction.REFUSE] * 2


def test_a_renamed_file_gives_its_proven_first_part(lasting: Path) -> None:
    records = taken(path := table(lasting, "model.tmp"), os.O_RDWR)
    append(path)
    path.rename(lasting / "model")
    assert decide_all(records, FilePolicy.REFUSE)[0].source == str(lasting / "model")


def test_a_write_that_gets_the_same_time_is_not_missed(lasting: Path) -> None:
    def within_the_tick(path: Path) -> None:
        before = path.stat().st_mtime_ns
        with path.open("r+b") as file:
            file.write(b"x")
        os.utime(path, ns=(before, before))

    os.utime(path := table(lasting), (time.time() + 600,) * 2)  # its tick has not passed at the stop
    records = taken(path, os.O_RDWR, meanwhile=within_the_tick)
    assert acts(records) == [FileAction.REFUSE] * 2
    assert "the file is being written" in warning(records)


def test_times_of_whole_seconds_need_a_second_to_pass() -> None:
    assert mtimes.is_past(7 * mtimes.SECOND + 1, 7 * mtimes.SECOND + mtimes.SECOND // 2)
    assert not mtimes.is_past(7 * mtimes.SECOND, 7 * mtimes.SECOND + mtimes.SECOND // 2)


@pytest.mark.parametrize(
    ("name", "flags"), [("out.tar", [os.O_WRONLY]), ("train.log", [os.O_WRONLY, os.O_RDONLY])]
)
def test_logs_and_plain_writers_need_no_proof(lasting: Path, name: str, flags: list[int]) -> None:
    records = taken(table(lasting, name), *flags, meanwhile=append)
    assert acts(records) == [FileAction.REWIND, FileAction.REDIRECT]
    assert decide_all(records, FilePolicy.REWIND)[0].unproven


@pytest.mark.parametrize("protected", [False, True])
def test_a_store_to_a_dirty_page_is_not_missed(lasting: Path, protected: bool) -> None:
    path, large = table(lasting), LargeFiles(ROOT)
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as view:
        view[BETWEEN_SAMPLES] = 1
        time.sleep(TICK)
        if protected:
            large.write_protect({str(path)})
        records = completed(file_capture.capture_in_pause([record(path, 0)], ROOT, {str(path)}, large=large))
        known = path.stat().st_dev in devices_below(ROOT, mtimes.WRITE_PROTECTING)
        assert (acts(records)[0] is FileAction.USE) == (protected and known)
        view[BETWEEN_SAMPLES] = 2
    assert acts(records) == [FileAction.REFUSE] * 2


@pytest.mark.parametrize(
    ("name", "sampled", "seconds"), [("table", True, False), ("a.tmp", False, False), ("table", False, True)]
)
def test_digests_that_older_versions_made_too_late(
    lasting: Path, name: str, sampled: bool, seconds: bool
) -> None:
    (seen,) = file_capture.capture_in_pause(
        [record(path := table(lasting, name), os.O_RDWR)], ROOT, set()
    ).records
    old = replace(
        seen, settled=False, sampled=sampled, digest=file_capture.digest(path, seen.size, sampled=sampled)
    )
    assert acts([old])[0] is FileAction.USE
    update(path)
    late = file_capture.digest(path, seen.size, sampled=sampled)
    assert (
        acts([replace(old, digest=late, mtime_ns=mtimes.SECOND + (not seconds))]) == [FileAction.REFUSE] * 2
    )


def test_what_can_t_be_rewound_without_a_copy_is_carried_first() -> None:
    def file(name: str, flags: int, size: int) -> FileRecord:
        return FileRecord(0, f"/a/{name}", flags, size * MIB, size * MIB, 0o100644, dev=1, ino=1)

    files = [file("out.tar", 1, 2), file("res.h5", 2, 9), file("small", 2, 1)]
    files += [
        file("train.log", 1, 2),
        file("rows", os.O_WRONLY | os.O_APPEND, 2),
        file("db", 2, 2),
        file("db-wal", 2, 2),
    ]
    chosen = {
        size: [r.path[3:] for r in copy_selection.large_files_to_copy(files, (), (), size * MIB)]
        for size in (0, 8, 10, 99)
    }
    assert chosen == {0: [], 8: ["out.tar"], 10: ["res.h5"], 99: ["res.h5", "out.tar"]}


@settings(max_examples=40, deadline=None)
@given(st.lists(st.integers(0, 60_000), max_size=4), st.integers(0, 60_000), st.integers(0, 60_000))
def test_a_buffer_of_any_size_leaves_nothing_of_its_own(
    tmp_path_factory: pytest.TempPathFactory, offsets: list[int], size: int, room: int
) -> None:
    with (path := tmp_path_factory.getbasetemp() / "sparse").open("wb") as file:
        for offset in offsets:
            os.pwrite(file.fileno(), b"data" * 1500, offset)
        file.truncate(size)
    copy = FileContents.read(path, size, buffer=memoryview(bytearray(b"?" * room)))
    assert content(copy) == path.read_bytes()
    assert copy.digest() == blake3(path.read_bytes()).hexdigest()
