"""Output that can't be written changes nothing of what a command does, nor of what its status says."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.storage.catalog.pins import list_pins
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.cli.fixtures import Run


def _full() -> int:
    return os.open("/dev/full", os.O_WRONLY)


def _without_reader() -> int:
    reader, writer = os.pipe()
    os.close(reader)
    return writer


@contextmanager
def leading_to(make: Callable[[], int], *numbers: int) -> Iterator[None]:
    """Within, these descriptors of ours are others."""
    saved = {number: os.dup(number) for number in numbers}
    other = make()
    try:
        for number in numbers:
            os.dup2(other, number)
        yield
    finally:
        os.close(other)
        for number, before in saved.items():
            os.dup2(before, number)
            os.close(before)


@pytest.mark.parametrize("as_json", [[], ["--json"]], ids=["text", "json"])
@pytest.mark.parametrize("numbers", [(1,), (2,), (1, 2)], ids=["stdout", "stderr", "both"])
@pytest.mark.parametrize("make", [_full, _without_reader])
def test_what_was_done_is_no_failure(
    run: Run,
    snapshot: str,
    repository: Path,
    make: Callable[[], int],
    numbers: tuple[int, ...],
    as_json: list[str],
) -> None:
    opened = Repository.open(str(repository))
    other = repository.with_name("other")
    with leading_to(make, *numbers):
        codes = [run("repo", "init", "--repo", str(other), *as_json).code]
        codes += [run("pin", "best", *as_json).code]
        pinned = [ref.snapshot for ref in list_pins(opened)]
        codes += [
            run(*words, *as_json).code for words in (["unpin", "best"], ["rm", "best"], ["repo", "prune"])
        ]
    assert codes == [0] * 5
    assert pinned == [snapshot]
    assert not opened.list_snapshots()
    assert not Repository.open(str(other)).list_snapshots()


@pytest.mark.parametrize("make", [_full, _without_reader])
def test_the_status_of_a_command_stays(run: Run, ended_job: JobRecord, make: Callable[[], int]) -> None:
    with leading_to(make, 1, 2):
        assert run("wait", "done", "--json").code == 7
        assert run("wait", "nobody", "--json").code == 6
        assert run("wait", "--json").code == 2


def test_the_loss_is_told(run: Run, repository: Path) -> None:
    with leading_to(_full, 1):
        done = run("repo", "init")
    assert done.code == 0
    assert "the command has done its work; only its output was lost: No space left on device" in done.err


def test_output_that_was_all_that_was_wanted(run: Run, snapshot: str) -> None:
    for words in (["list"], ["show", "best", "--json"], ["repo", "prune", "--dry-run"]):
        with leading_to(_full, 1):
            assert run(*words).code == 1
        with leading_to(_without_reader, 1):
            assert run(*words).code == 0, "its reader has seen enough"


def test_a_long_output_ends_with_its_reader(
    run: Run, ended_job: JobRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = 0

    def endless(*_: object) -> Iterator[tuple[str, bytes]]:
        nonlocal blocks
        while True:
            blocks += 1
            yield "", b"line\n"

    monkeypatch.setattr("cw_snapshot.cli.logs_cmd.follow", endless)
    with leading_to(_without_reader, 1):
        assert run("logs", "done", "-f").code == 0
    assert blocks == 1


def test_a_pipe_that_others_made_non_blocking() -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    got = bytearray()

    def read() -> None:
        while data := os.read(reader, 1 << 16):
            got.extend(data)

    thread = threading.Thread(target=read)
    code = (
        "import sys; from cw_snapshot.cli.base.streams import make_streams_safe\n"
        "output = make_streams_safe(); print('x' * 1000000 + '\\udcff\\u2026')\n"
        "sys.exit(output.end() is not None)"
    )
    writing = subprocess.Popen([sys.executable, "-c", code], stdout=writer)
    os.close(writer)
    thread.start()
    assert writing.wait() == 0
    thread.join()
    os.close(reader)
    assert got == b"x" * 1_000_000 + "\\udcff…\n".encode()
