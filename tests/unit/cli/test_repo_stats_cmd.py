"""`repo stats` adds up, and tells what it could not read."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cli.fixtures import Run


def test_stats(run: Run, snapshot: str, repository: Path) -> None:
    done = run("repo", "stats", "--json")
    assert done.code == 0
    assert (done.json["snapshots"], done.json["raw_bytes"], done.json["problems"]) == (1, 0, [])
    assert [row["job"] for row in done.json["jobs"]] == ["llama"]
    assert done.json["object_bytes"] == sum(p.stat().st_size for p in repository.rglob("*") if p.is_file())
    assert "1 snapshots of 1 jobs" in run("repo", "stats").out
    for path in (repository / "manifests").iterdir():
        path.write_bytes(b"")
    done = run("repo", "stats")
    assert done.code == 7
    assert "not counted" in done.err


@pytest.mark.parametrize("large", [False, True])
def test_init_and_stats_show_a_large_repository(run: Run, tmp_path: Path, large: bool) -> None:
    where = ("--repo", str(tmp_path / "new"))
    assert ("large repository" in run("repo", "init", *where, *["--large"] * large).out) is large
    assert ("large repository" in run("repo", "stats", *where).out) is large
    assert run("repo", "stats", "--json", *where).json["large"] is large
