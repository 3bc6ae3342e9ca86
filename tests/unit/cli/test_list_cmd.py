"""`list` of a repository with one snapshot."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from cw_snapshot.storage.catalog.bad_marks import mark_bad
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef
from tests.support.cli.fixtures import Run


def test_list(run: Run, snapshot: str) -> None:
    (listed,) = run("list", "--json").json["snapshots"]
    assert (listed["snapshot"], listed["job"], listed["name"]) == (snapshot, "llama", "best")
    text = run("list").out
    for word in (snapshot, "llama", "best", "20 ms", "4.0 KiB"):
        assert word in text
    assert run("list", "other").code == 6


def test_one_that_is_marked(run: Run, snapshot: str, repository: Path) -> None:
    assert run("list", "--json").json["snapshots"][0]["marked"] is False
    mark_bad(Repository.open(repository), SnapshotRef("llama", snapshot))
    assert run("list", "--json").json["snapshots"][0]["marked"] is True
    assert " bad " in run("list").out


@pytest.mark.parametrize("damage", [b"", b"{}", b"not json"])
def test_a_damaged_commit_hides_no_other(run: Run, snapshot: str, repository: Path, damage: bytes) -> None:
    (path,) = (p for p in repository.rglob(f"*{snapshot}*") if p.is_file())
    copy = path.with_name(path.name.replace(snapshot, "20260101T000000Z-00000001"))
    path.chmod(0o600)
    copy.write_bytes(damage)
    done = run("list", "--json")
    assert done.code == 7
    assert [s["snapshot"] for s in done.json["snapshots"]] == [snapshot]
    assert len(done.json["damaged"]) == 1
    done = run("show", "nothing")
    assert done.code == 6
    assert "20260101T000000Z-00000001 is damaged" in done.err
    assert "llama/20260101T000000Z-00000001" in done.err


def test_the_order_is_that_of_the_takes(run: Run, snapshot: str, repository: Path) -> None:
    opened = Repository.open(repository)
    nodes = opened.read_commit(SnapshotRef("llama", snapshot)).nodes
    long_ago = datetime(2020, 1, 1, tzinfo=UTC)
    newest = opened.commit(job="llama", incarnation=2, nodes=nodes, now=long_ago).snapshot
    done = run("list", "--json")
    assert [s["snapshot"] for s in done.json["snapshots"]] == [snapshot, newest]
    (remark,) = done.json["notes"]
    assert newest in remark
    assert remark in done.err
    assert newest in run("show", "latest:llama").out
    assert run("rm", "latest:llama").out == f"deleted llama/{newest}\n"


@pytest.mark.parametrize("summary", [{"kind": "checkpoint", "label": 7, "tensor_bytes": "x"}, {"take": [1]}])
def test_a_commit_with_wrong_types_hides_no_other(run: Run, snapshot: str, repository: Path, summary) -> None:
    opened = Repository.open(repository)
    nodes = opened.read_commit(SnapshotRef("llama", snapshot)).nodes
    odd = opened.commit(job="handmade", incarnation=0, nodes=nodes, summary=summary)
    done = run("list")
    assert done.code == 0 and snapshot in done.out and odd.snapshot in done.out
