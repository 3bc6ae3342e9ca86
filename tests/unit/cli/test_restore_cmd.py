"""`--files redirect DIR` has two words."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.cli.restore_cmd import join_redirect, parse_files, print_decisions, tree_text
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.storage.catalog.bad_marks import mark_bad
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef
from tests.support.cli.fixtures import Run


def test_join() -> None:
    assert join_redirect(["snap", "--files", "redirect", "/d"]) == ["snap", "--files", "redirect=/d"]
    assert join_redirect(["--files", "keep", "snap"]) == ["--files", "keep", "snap"]
    assert join_redirect(["snap", "--files", "redirect"]) == ["snap", "--files", "redirect"]


def test_parse() -> None:
    assert parse_files("keep") == (FilePolicy.KEEP, None)
    assert parse_files("redirect=/d") == (FilePolicy.REDIRECT, Path("/d"))


@pytest.mark.parametrize("text", ["redirect", "keep=/d", "burn"])
def test_nonsense(text: str) -> None:
    with pytest.raises(ValueError, match=text.partition("=")[0]):
        parse_files(text)


def test_only_what_has_another_address_is_told() -> None:
    tree = {
        "tree": 1,
        "from": "n2",
        "to": "n3",
        "addresses": {"10.0.0.2": "10.0.0.3", "10.1.0.2": "10.1.0.2"},
    }
    assert tree_text(tree) == "tree 1: n2 -> n3 (10.0.0.2 -> 10.0.0.3)"
    assert tree_text({**tree, "addresses": {"10.0.0.2": "10.0.0.2"}}) == "tree 1: n2 -> n3"


def test_dead_nodes_are_those_of_a_cluster(run: Run, snapshot: str) -> None:
    assert run("restore", snapshot, "--assume-dead", "n1").code == 2


@pytest.mark.parametrize("nodes", ["", "n1,", "n1,n2,n1"])
def test_names_of_nodes(run: Run, snapshot: str, nodes: str) -> None:
    for words in (["restore", snapshot], ["run", "--job-id", "some"]):
        done = run(*words, "--nodes", nodes, "--", *(["true"] if words[0] == "run" else []))
        assert done.code == 2, done.err


def test_a_snapshot_of_a_cluster_needs_nodes(run: Run, repository: Path, snapshot: str) -> None:
    opened = Repository.open(str(repository))
    commit = opened.read_commit(opened.find(snapshot))
    summary = {**commit.summary, "cluster_job": {"nodes": ["node1"]}}
    again = opened.commit(
        job="far", incarnation=0, nodes=commit.nodes, indexes=[], name=None, summary=summary
    )
    done = run("restore", again.snapshot, "--json")
    assert (done.code, done.json["code"]) == (3, "cluster-snapshot")
    assert "--nodes" in done.json["fix"]


def test_a_marked_snapshot_is_told(run: Run, repository: Path, snapshot: str) -> None:
    mark_bad(Repository.open(str(repository)), SnapshotRef("llama", snapshot))
    assert "is marked as damaged" in run("restore", snapshot, "--plan").err


def test_what_a_plan_tells_of_a_tree(capsys: pytest.CaptureFixture[str]) -> None:
    """As it comes from a node."""
    finding = Finding("cpu", Severity.WARNING, "another processor", "avx").to_json()
    files = [{"path": "/log\n", "act": "append", "why": ""}, {"path": "/b", "act": "rewind", "why": "longer"}]
    print_decisions({"findings": [finding], "files": files})
    assert capsys.readouterr().out.splitlines() == [
        "  warning: another processor [avx]",
        "  append       /log?",
        "  rewind       /b (longer)",
    ]
