"""The audit trail, with a syslog of the test's own."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.operations import operation
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import UsageError
from cw_snapshot.storage.repository import Repository
from tests.cli.conftest import Run
from tests.users import trail


@pytest.fixture
def syslog(lasting: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as made:
        made.bind(str(lasting / "log"))
        yield made


def test_the_first_line_comes_before_the_work(state: Path, syslog: socket.socket) -> None:
    settings = Settings(state, audit_socket=syslog.getsockname())
    with pytest.raises(UsageError), operation(settings, "take", "llama", {}) as op:
        head, _, line = syslog.recv(9999).partition(b": ")
        assert head.startswith(b"<86>cw-snapshot-audit[") and [json.loads(line)] == trail(state)
        raise UsageError(what="many\nlines" * 9999)
    begin, end = trail(state)
    assert (begin["id"], end["id"], end["outcome"], end["who"]["via"]) == (op.id, op.id, "usage", "command")
    assert len(syslog.recv(9999)) < 2000


def test_either_copy_may_fail(state: Path, syslog: socket.socket, caplog: pytest.LogCaptureFixture) -> None:
    settings = Settings(state, audit_socket=syslog.getsockname())
    with audit.action(replace(settings, audit_file=Path("/dev/full")), "stop"):
        assert b"begin" in syslog.recv(9999) and "No space left" in caplog.text
    with suppress(BlockingIOError):
        while True:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
                other.sendto(b"x", socket.MSG_DONTWAIT, syslog.getsockname())
    with audit.action(settings, "stop"):
        assert syslog.getsockname() in caplog.text
    assert len(trail(state)) == 2


def test_a_torn_line_does_not_spoil_the_next(tmp_path: Path) -> None:
    (tmp_path / "audit.jsonl").write_text('{"sch')
    audit.denied(Settings(tmp_path), "take", UsageError(what="no"))
    assert json.loads((tmp_path / "audit.jsonl").read_text().splitlines()[1])["event"] == "denied"


def test_deletions_name_their_snapshots(run: Run, snapshot: str, repository: Path, state: Path) -> None:
    opened = Repository.open(repository)
    newer = opened.commit(job="llama", incarnation=9, nodes=opened.read_commit(opened.find(snapshot)).nodes)
    assert run("repo", "prune", "--keep-last", "1").code == run("rm", newer.snapshot).code == 0
    ends = [(line["action"], line.get("snapshot")) for line in trail(state) if line.get("outcome") == "ok"]
    assert ends == [("delete", snapshot), ("prune", None), ("delete", newer.snapshot)]
