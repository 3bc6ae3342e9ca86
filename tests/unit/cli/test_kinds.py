"""The commands on a repository that holds snapshots, checkpoints and weights."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.coordinator.policy.keeping import apply_retention
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots, mark_bad
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from tests.support.cli.fixtures import Run
from tests.support.tensor_entries import checkpoint, versions

KINDS = {"llama": "snapshot", "m.checkpoints": "checkpoint", "m.weights": "weights"}


@pytest.fixture
def opened(snapshot: str, repository: Path) -> Repository:
    assert snapshot
    found = Repository.open(repository)
    checkpoint(found, uid=1234, label="step-7\x1b[2J")
    versions(found, 3)
    return found


def kinds(entries: list[dict[str, str]]) -> dict[str, str]:
    return {entry["job"]: entry["kind"] for entry in entries}


@pytest.mark.usefixtures("opened")
def test_list_and_show(run: Run) -> None:
    snapshots, tensors = run("list").out.split("\n\n")
    assert len(snapshots.splitlines()) == 2 and "llama" in snapshots
    rows = [line.split()[1:] for line in tensors.splitlines()[1:]]
    assert " ".join(rows[0]) == "m.checkpoints checkpoint step-7?[2J - 1 1 64.0 KiB 64.0 KiB"
    assert [row[:3] for row in rows[1:]] == [["m.weights", "weights", label] for label in "012"]
    assert run("list", "m.weights").out.startswith("ID ")
    listed, shown = run("list", "--json"), run("show", "latest:m.weights", "--json")
    assert kinds(listed.json["snapshots"]) == KINDS
    assert shown.json["summary"]["version"] == 2 and shown.json["nodes"] == []
    assert "private" not in listed.out + shown.out
    text = run("show", "latest:m.checkpoints").out
    assert "a checkpoint, label step-7?[2J" in text and "1 tensors, 64.0 KiB" in text and "uid:1234" in text


@pytest.mark.usefixtures("opened")
def test_maintenance_names_the_kinds(run: Run, tmp_path: Path) -> None:
    assert kinds([run("verify", f"latest:{name}", "--json").json for name in KINDS]) == KINDS
    assert kinds(run("repo", "stats", "--json").json["jobs"]) == KINDS
    assert "1 checkpoints under 1 names, 3 versions of weights under 1 names" in run("repo", "stats").out
    run("repo", "init", "--repo", str(tmp_path / "other"))
    for outcome in ("copied", "present"):
        copied = run("repo", "copy", "--all", "--to-repo", str(tmp_path / "other"), "--json").json[
            "snapshots"
        ]
        assert kinds(copied) == KINDS and {entry["outcome"] for entry in copied} == {outcome}
    first = run("list", "m.weights", "--json").json["snapshots"][0]["snapshot"]
    run("pin", first)
    assert run("rm", first).code == 3
    pruned = run("repo", "prune", "--keep-last", "1", "--json").json
    assert kinds(pruned["snapshots"]) == KINDS and len(pruned["deleted"]) == 1
    assert run("rm", "latest:m.weights").code == run("repo", "verify", "--read-data").code == 0


@pytest.mark.parametrize(
    "words",
    [
        ("restore", "latest:m.checkpoints"),
        ("restore", "--plan", "latest:m.weights"),
        ("repo", "export", "latest:m.weights", "plain"),
        ("repo", "diff", "best", "latest:m.weights"),
        ("resume-or-run", "--json", "--job-id", "m.checkpoints", "true"),
    ],
    ids=" ".join,
)
def test_what_needs_a_snapshot_refuses(run: Run, opened: Repository, words: tuple[str, ...]) -> None:
    done = run(*words, *([] if "--json" in words else ["--json"]))
    assert (done.code, done.json["code"]) == (3, "wrong-kind")
    assert not bad_snapshots(opened)


def test_a_policy_deletes_no_weights(opened: Repository) -> None:
    assert apply_retention(opened, "m.weights", RetentionPolicy(last=1)) == []


def test_the_status_page_shows_them_apart_from_jobs(run: Run, opened: Repository) -> None:
    older, newest = opened.history("m.weights")[1:]
    mark_bad(opened, newest)
    jobs, series = run("status-page", "--output", "-").out.split('id="series"')
    assert 'id="job-llama"' in jobs and "m.weights" not in jobs and "m.checkpoints" not in jobs
    assert older.snapshot in series and "1 of the last 3 marked bad" in series and "step-7" in series
