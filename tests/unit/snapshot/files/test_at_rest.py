"""Which files are at rest, how they are streamed, and when a later take may reuse their streams."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from blake3 import blake3

from cw_snapshot.snapshot.files.take import at_rest
from cw_snapshot.snapshot.files.take.at_rest import (
    FilesAtRest,
    FileStreamer,
    JobWriters,
    RestingFile,
    group_into_streams,
)
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from tests.support.streams_in_memory import StreamsInMemory

MS = 10**6
NOW = 1_800_000_000_123 * MS


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Files from 64 KiB on get a stream of their own."""
    monkeypatch.setattr(at_rest, "LEAST_BYTES", 0)
    monkeypatch.setattr(at_rest, "_OWN_STREAM_BYTES", 64 << 10)
    monkeypatch.setattr(at_rest, "_FLUSHED_BYTES", 64 << 10)
    return tmp_path.resolve()


def listed(folder: Path) -> list[RestingFile]:
    return [RestingFile(str(path), path.stat()) for path in sorted(folder.iterdir())]


def stream(files: list[RestingFile], before_read: Callable[[], object] = str, *, may_flush: bool = True):
    streamed = FilesAtRest()
    store = StreamsInMemory(before_read)
    FileStreamer(streamed, store, ROOT, lambda work: work(), may_flush, hashes=True).stream(files)
    return {Path(path).name: place for (path, _), place in streamed.places.items()}, store.streams


def aged(size: int, age_ms: int) -> SimpleNamespace:
    return SimpleNamespace(st_ino=7, st_size=size, st_ctime_ns=NOW - age_ms * MS)


@pytest.mark.parametrize(
    ("age_ms", "use", "is_at_rest"),
    [
        (50, "", True),
        (5, "", False),
        (-50, "", False),
        (5_000, "opened", False),
        (70_000, "opened", True),
        (70_000, "mapped", False),
    ],
)
def test_which_files_are_at_rest(age_ms: int, use: str, is_at_rest: bool) -> None:
    writers = JobWriters(NOW, **({use: frozenset({(7, 9)})} if use else {}))
    assert writers.leave_at_rest(aged(9, age_ms)) == is_at_rest


def test_bytes_and_hashes_are_those_of_the_files(folder: Path) -> None:
    for name, size in (("large", 300_001), ("small", 30_001), ("tiny", 20_000)):
        with (folder / name).open("wb") as file:
            file.seek(8192)
            file.write(os.urandom(size // 3))
            file.truncate(size)
    places, streams = stream(listed(folder))
    assert len(places) == 3 and len(streams) == 2
    for name, place in places.items():
        content = (folder / name).read_bytes()
        stored = bytearray(streams[place.stream].size)
        for offset, part in streams[place.stream].parts:
            stored[offset : offset + len(part)] = part
        assert stored[place.offset :][: len(content)] == content
        assert place.digest == blake3(content).hexdigest()


def test_a_file_that_changes_before_or_while_it_is_read_gets_no_place(folder: Path) -> None:
    for name, size in (("early", 70_000), ("late", 70_000), ("same", 70_000), ("x", 1), ("y", 1), ("z", 1)):
        (folder / name).write_bytes(b"1" * size)
    files = listed(folder)

    def overwrite(name: str) -> None:
        before = (folder / name).stat()
        while (folder / name).stat().st_ctime_ns == before.st_ctime_ns:  # until the clock ticks
            with (folder / name).open("r+b") as file:
                file.write(b"2")
            os.utime(folder / name, ns=(before.st_atime_ns, before.st_mtime_ns))

    overwrite("early")
    overwrite("y")
    places, _ = stream(files, lambda: overwrite("late"))
    assert sorted(places) == ["same", "x", "z"]


def test_only_streams_of_files_without_dirty_pages_get_a_name_that_is_asked_for(folder: Path) -> None:
    (folder / "large").write_bytes(b"1" * 70_000)
    (folder / "small").write_bytes(b"1")

    def reusable(may_flush: bool) -> list[str]:
        places, _ = stream(listed(folder), may_flush=may_flush)
        return [name for name, place in places.items() if not place.stream.endswith("-once")]

    assert reusable(may_flush=True) == ["large"]
    assert reusable(may_flush=False) == []


def test_a_new_small_file_alters_few_streams() -> None:
    files = [RestingFile(f"/site-packages/{number:05}", aged(50_000, 70_000)) for number in range(20_000)]

    def groups(some: list[RestingFile]) -> set[tuple[str, ...]]:
        return {tuple(file.path for file in group) for group in group_into_streams(some, NOW)}

    before = groups(files)
    assert len(before) > 20 and max(map(len, before)) * 50_000 < 48 << 20
    assert len(groups([*files, RestingFile("/site-packages/00100a", aged(50_000, 70_000))]) - before) <= 3
    assert groups([*files, RestingFile("/site-packages/00100a", aged(9, 50))]) > before
