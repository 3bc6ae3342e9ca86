"""`rm` deletes snapshots, all that are named or none."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.storage.catalog.bad_marks import mark_bad
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoreUnreachableError
from cw_snapshot.storage.format.commit import SnapshotRef
from tests.support.cli.fixtures import Run


def test_rm(run: Run, snapshot: str) -> None:
    assert run("rm", "best", "nothing").code == 6
    assert len(run("list", "--json").json["snapshots"]) == 1
    assert run("rm", "best", "--json").json["deleted"] == [f"llama/{snapshot}"]
    assert run("list", "--json").json["snapshots"] == []


def test_a_jobs_name_shows_a_snapshot_but_deletes_none(run: Run, snapshot: str) -> None:
    assert run("rm", "llama").code == 6
    assert snapshot in run("show", "llama").out


def test_one_named_twice(run: Run, snapshot: str) -> None:
    assert run("rm", "best", snapshot, "latest:llama", "--json").json["deleted"] == [f"llama/{snapshot}"]


def test_the_last_good_one_is_not_taken_for_the_newest(run: Run, snapshot: str, repository: Path) -> None:
    """Who wants to be rid of a damaged snapshot may say latest."""
    opened = Repository.open(str(repository))
    first = opened.read_commit(opened.find("best"))
    later = first.created + timedelta(minutes=1)
    bad = opened.commit(job="llama", incarnation=0, nodes=first.nodes, now=later)
    mark_bad(opened, bad.ref)
    refused = run("rm", "latest:llama")
    assert refused.code == 2
    assert snapshot in refused.err
    assert run("rm", bad.snapshot).code == 0
    assert run("rm", "latest:llama").code == 0


def test_deleting_that_stops_half_way(
    run: Run, snapshot: str, repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = Repository.open(str(repository))
    first = opened.read_commit(opened.find("best"))
    other = opened.commit(job="other", incarnation=0, nodes=first.nodes)
    delete = Repository.delete_snapshot

    def fail_at_other(self: Repository, ref: SnapshotRef) -> None:
        if ref.job == "other":
            raise StoreUnreachableError(store="it", what="gone")
        delete(self, ref)

    monkeypatch.setattr(Repository, "delete_snapshot", fail_at_other)
    document = run("rm", "best", other.snapshot, "--json").json
    assert document["exit_code"] == 8
    assert document["evidence"] == [f"deleted before: llama/{snapshot}"]
