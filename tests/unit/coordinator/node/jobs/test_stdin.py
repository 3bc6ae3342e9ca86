"""Which stdin a job can have, and what is told of one that it can't."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.jobs.stdin import NO_INPUT, JobInput, input_of


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "in put"
    path.write_text("one\ntwo\n")
    return path


def test_a_file_from_its_beginning(file: Path) -> None:
    with file.open("rb", buffering=0) as opened:
        assert input_of(opened.fileno()) == JobInput(file=file)
        opened.read(4)
        assert input_of(opened.fileno()) == JobInput(
            lost=f"the rest of {file}, which another process reads too"
        )
        opened.read()
        assert input_of(opened.fileno()) == NO_INPUT


def test_files_that_nobody_can_open_again(file: Path) -> None:
    with file.open() as opened, Path("/proc/version").open() as made_up:
        file.unlink()
        assert "can't be opened again" in input_of(opened.fileno()).lost
        file.write_text("another\n")
        assert "can't be opened again" in input_of(opened.fileno()).lost
        assert "can't be opened again" in input_of(made_up.fileno()).lost


def test_pipes() -> None:
    reader, writer = os.pipe()
    assert input_of(reader) == JobInput(lost="a pipe"), "something may come"
    os.write(writer, b"x")
    os.close(writer)
    assert input_of(reader) == JobInput(lost="a pipe")
    os.read(reader, 1)
    assert input_of(reader) == NO_INPUT
    os.close(reader)


def test_what_has_nothing_to_be_read() -> None:
    ours, theirs = os.openpty()
    with Path(os.devnull).open() as null:
        assert input_of(null.fileno()) == input_of(theirs) == input_of(1 << 20) == NO_INPUT
    os.close(ours)
    os.close(theirs)
    one, other = socket.socketpair()
    with one, other:
        assert input_of(one.fileno()) == JobInput(lost="a socket")
