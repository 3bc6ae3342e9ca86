from __future__ import annotations

import os
from pathlib import Path

import pytest

from cw_snapshot.snapshot.files import sink as file_io
from cw_snapshot.snapshot.files.sink import FileSink
from tests.support.delivery import deliver


def test_more_parts_than_one_call_takes(tmp_path: Path) -> None:
    parts = [b"%07d" % number for number in range(3000)] + [b""]
    descriptor = os.open(tmp_path / "file", os.O_WRONLY | os.O_CREAT)
    file_io.write_parts(descriptor, 5, parts)
    os.close(descriptor)
    assert (tmp_path / "file").read_bytes() == bytes(5) + b"".join(parts)


def test_a_call_that_writes_a_part_of_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As where the disk gets full, or a signal comes."""
    whole = os.pwritev

    def short(descriptor: int, parts: list[memoryview], offset: int) -> int:
        return whole(descriptor, [b"".join(parts)[:5]], offset)

    monkeypatch.setattr(os, "pwritev", short)
    descriptor = os.open(tmp_path / "file", os.O_WRONLY | os.O_CREAT)
    file_io.write_parts(descriptor, 0, [b"abc", b"defghijk", b"", b"l"])
    os.close(descriptor)
    assert (tmp_path / "file").read_bytes() == b"abcdefghijkl"


def test_a_file_ends_within_its_last_page(tmp_path: Path) -> None:
    sink = FileSink(tmp_path / "file", 8192 + 10)
    deliver(sink, [(4096, b"b" * 4096), (8192, b"c" * 10 + bytes(4086))])
    deliver(sink, [(0, b"a" * 4096)])
    sink.close()
    assert (tmp_path / "file").read_bytes() == b"a" * 4096 + b"b" * 4096 + b"c" * 10


def test_pieces_that_follow_one_another_are_one_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(file_io, "write_parts", lambda _, offset, parts: calls.append((offset, parts)))
    file_io.write_pieces(0, [(4, b"ab"), (6, b"cd"), (9, b"e"), (10, b"f")])
    assert calls == [(4, [b"ab", b"cd"]), (9, [b"e", b"f"])]
