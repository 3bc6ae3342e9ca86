"""Build-ids of ELF files that linkers make, and of broken ones. What criu reads of them: tests/root."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from cw_snapshot.snapshot.files.build_ids import build_id
from tests.support.elf import BUILD_ID, damaged, elf, note

IDENTITY = bytes(range(1, 21))
OTHER = note(4, b"go build", b"Go\0\0")


@pytest.mark.parametrize("wide", [True, False])
@pytest.mark.parametrize(
    ("segments", "behind"),
    [
        ([(4, note(BUILD_ID, IDENTITY))], b""),
        ([(1, b"code"), (4, note(1, b"abi!")), (4, OTHER + note(BUILD_ID, IDENTITY))], b""),
        ([(4, OTHER)], note(BUILD_ID, IDENTITY)),  # as Go's linker does it since 1.24
    ],
)
def test_it_is_found(tmp_path: Path, segments: list[tuple[int, bytes]], behind: bytes, *, wide: bool) -> None:
    path = tmp_path / "program"
    path.write_bytes(elf(*segments, behind=behind, wide=wide))
    assert build_id(path) == IDENTITY.hex()


def test_it_is_filled_up_to_whole_words_as_in_the_images(tmp_path: Path) -> None:
    path = tmp_path / "program"
    path.write_bytes(elf((4, note(BUILD_ID, b"\xab\xcd\xef"))))
    assert build_id(path) == "abcdef00"


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\x7fELF",
        b"#!/bin/sh\n" * 20,
        elf((1, b"code")),
        elf((4, OTHER)),
        elf((4, note(BUILD_ID, b""))),
        elf((4, note(BUILD_ID, b"x" * 513))),
        elf((4, note(BUILD_ID, IDENTITY)), padding=0)[:-1],
        elf((1, b"\0" * (1 << 20)), (4, note(BUILD_ID, IDENTITY))),  # criu looks at the first MiB
    ],
)
def test_there_is_none(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    assert build_id(path) == ""


def test_no_file_is_too_broken_to_be_looked_at(tmp_path: Path) -> None:
    chance = random.Random(24)  # noqa: S311
    path, found = tmp_path / "file", 0
    for _ in range(3000):
        path.write_bytes(damaged(chance))
        identity = build_id(path)
        assert len(identity) % 8 == 0 and len(identity) <= 1024
        found += bool(identity)
    assert found > 500, "most of them must not be broken beyond recognition"
    assert build_id(tmp_path / "missing") == "" == build_id(tmp_path)
