"""`repo prune` tells what it does, and refuses what is not safe."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.cli.fixtures import Run
from tests.support.storage.doubles import PieceSource, random_pages, store


@pytest.fixture
def newer(snapshot: str, repository: Path) -> Commit:
    """A second snapshot of `llama`."""
    opened = Repository.open(str(repository))
    nodes = opened.read_commit(opened.find(snapshot)).nodes
    return opened.commit(job="llama", incarnation=2, nodes=nodes)


def test_rules(run: Run, snapshot: str, newer: Commit) -> None:
    planned = run("repo", "prune", "--keep-last", "1", "--dry-run", "--json").json
    assert planned["deleted"] == [f"llama/{snapshot}"]
    assert len(run("list", "--json").json["snapshots"]) == 2
    done = run("repo", "prune", "--keep-last", "1", "--job", "llama")
    assert done.code == 0
    assert f"llama/{snapshot}  deleted" in done.out
    assert f"llama/{newer.snapshot}  kept: newest, last" in done.out
    assert [s["snapshot"] for s in run("list", "--json").json["snapshots"]] == [newer.snapshot]


def test_without_rules_no_snapshot_goes(run: Run, snapshot: str, newer: Commit) -> None:
    assert run("repo", "prune", "--json").json["snapshots"] == []
    assert len(run("list", "--json").json["snapshots"]) == 2


def test_scheduled_prunes_take_turns(run: Run, snapshot: str) -> None:
    assert [run("repo", "prune", "--scheduled", "--json").json["skipped"] for _ in range(2)] == [False, True]
    assert "skipped" in run("repo", "prune", "--scheduled").out
    assert not run("repo", "prune", "--json").json["skipped"]


@pytest.mark.parametrize("words", [[], ["--max-unused", "10%"]])
def test_located_packs_are_repacked_on_request(
    run: Run, snapshot: str, repository: Path, words: list[str]
) -> None:
    opened = Repository.open(str(repository))
    for pages in (1200, 600):
        known = KnownChunks(opened, TreeHistory("half"), LocalBroker(ChunkIndex(())))
        ref = store(opened, {"mem": [(0, random_pages(pages))]}, broker=known, memory=128 << 20, sizes=None)
    opened.commit(job="half", incarnation=0, nodes=node_manifests(["n"], [ref], ()))
    for path in repository.glob("packs/*/*"):
        os.utime(path, (0, 0))
    assert bool(run("repo", "prune", "--json", *words).json["copied_bytes"]) == bool(words)


def test_space_at_once(run: Run, snapshot: str, repository: Path) -> None:
    run("rm", "best")
    opened = Repository.open(str(repository))
    with TreeWriter(opened, LocalBroker(opened.load_index()), threads=1, memory=128 << 20) as writer:
        writer.add_stream("mem", PieceSource([(0, random_pages(8))]), lane="mem")
        writer.finish({})
    assert "32.0 KiB too new to delete" in run("repo", "prune").out
    for _ in range(2):
        assert run("repo", "prune", "--alone", "--free-after", "0").code == 0
    assert {path.name for path in repository.rglob("*") if path.is_file()} == {"config"}


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["--free-after", "5m"], 2, "nobody else"),
        (["--free-after", "soon"], 2, "--free-after"),
        (["--keep-within", "-1d"], 2, "--keep-within"),
        (["--keep-within", "6m"], 2, "months or minutes"),
        (["--keep-last", "-1"], 2, "--keep-last"),
        (["--keep-last", "1", "--time-zone", "Mars/Base"], 2, "--time-zone"),
        (["--max-unused", "110%"], 2, "--max-unused"),
        (["--scheduled", "--keep-last", "1"], 2, "--scheduled"),
        (["--job", "llama"], 2, "--keep"),
        (["--keep-last", "1", "--job", "lama"], 6, "lama"),
    ],
)
def test_refusals(run: Run, snapshot: str, words: list[str], code: int, said: str) -> None:
    done = run("repo", "prune", *words)
    assert done.code == code
    assert said in done.err


def test_damage(run: Run, snapshot: str, newer: Commit, repository: Path) -> None:
    (path,) = (path for path in repository.rglob(f"*{newer.nodes[0].digest}") if path.is_file())
    path.write_bytes(b"")
    done = run("repo", "prune", "--keep-last", "1", "--json")
    assert done.code == 7
    assert newer.nodes[0].digest in done.json["evidence"][0]
    assert len(run("list", "--json").json["snapshots"]) == 2


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["--folder", "0a"], "repo upgrade"),
        (["--on-agents"], "repo upgrade"),
        (["--on-agents", "--alone"], "does not go with --alone"),
        (["--folder", "0ab"], "two hexadecimal digits"),
        (["--folder", "0a", "--keep-last", "1"], "does not go with --keep"),
    ],
)
def test_options_of_large_repositories_are_checked(
    run: Run, snapshot: str, words: list[str], cause: str
) -> None:
    refused = run("repo", "prune", *words)
    assert refused.code == 2 and cause in refused.err


def test_one_folder_of_a_large_repository(run: Run, tmp_path: Path) -> None:
    where = ("--repo", str(tmp_path / "large"))
    assert run("repo", "init", "--large", *where).code == 0
    ref = store(Repository.open(tmp_path / "large"), {"mem": [(0, random_pages(8))]}, memory=64 << 20)
    (folder,) = ref.folders
    at_once = ("repo", "prune", "--alone", "--free-after", "0", "--json", *where)
    other = run(*at_once, "--folder", "01" if folder == "00" else "00")
    assert other.json["freed_packs"] == 0 and "is empty" in other.err
    own = run(*at_once, "--folder", f"packs/{folder.upper()}/")
    assert own.json["freed_packs"] == 1 and "is empty" not in own.err


def half_used(run: Run, path: Path, *words: str) -> Commit:
    """Create a repository whose only snapshot needs half of a pack."""
    assert run("repo", "init", "--repo", str(path), *words).code == 0
    opened = Repository.open(path)
    for pages in (1200, 600):
        known = KnownChunks(opened, TreeHistory("half"), LocalBroker(ChunkIndex(())))
        ref = store(opened, {"mem": [(0, random_pages(pages))]}, broker=known, memory=128 << 20, sizes=None)
    return opened.commit(job="half", incarnation=0, nodes=node_manifests(["n"], [ref], ()))


@pytest.mark.parametrize("words", [[], ["--large"]])
def test_a_dry_run_predicts_what_is_freed_at_once(run: Run, tmp_path: Path, words: list[str]) -> None:
    half_used(run, tmp_path / "new", *words)
    at_once = ("repo", "prune", "--alone", "--free-after", "0", "--json", "--repo", str(tmp_path / "new"))
    planned = run(*at_once, "--dry-run").json
    done = run(*at_once).json
    assert done["copied_bytes"]
    for key in ("freed_packs", "freed_bytes", "condemned_packs", "condemned_bytes"):
        assert planned[key] == done[key]


def test_the_fix_for_missing_packs_works(run: Run, tmp_path: Path) -> None:
    commit = half_used(run, tmp_path / "new", "--large")
    where = ("--repo", str(tmp_path / "new"))
    folder = min(commit.nodes[0].folders or ())
    shutil.rmtree(tmp_path / "new/packs" / folder)
    refused = run("repo", "prune", "--folder", folder, *where)
    assert refused.code == 7 and "repo verify --mark" in refused.err
    assert run("repo", "verify", "--mark", "--json", *where).json["damaged"] == [f"half/{commit.snapshot}"]
    assert run("rm", commit.snapshot, *where).code == 0
    assert run("repo", "prune", "--folder", folder, *where).code == 0


def test_the_cluster_file_can_be_named(run: Run, tmp_path: Path) -> None:
    where = ("--repo", str(tmp_path / "large"))
    assert run("repo", "init", "--large", *where).code == 0
    refused = run("repo", "prune", "--on-agents", "--cluster", str(tmp_path / "absent.json"), *where)
    assert refused.code and "absent.json" in refused.err


def test_the_help_says_what_excludes_rules(run: Run) -> None:
    assert " ".join(run("repo", "prune", "--help").out.split()).count("Can't be combined with --keep") == 2
