"""`~` means a home folder wherever a command reads a path: no folder of that name is ever made."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from tests.support.cli.fixtures import Run


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home folder; the current one is another, and stays empty."""
    home, here = tmp_path / "home", tmp_path / "here"
    home.mkdir()
    here.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(here)
    return home


def test_settings(run: Run, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / "config.yaml").write_text("repository: ~/a\nstate_dir: ~/state\n")
    for name in ("CW_SNAPSHOT_REPOSITORY", "CW_SNAPSHOT_STATE_DIR"):
        monkeypatch.delenv(name)
    assert run("repo", "init", "--config=~/config.yaml").code == 0
    monkeypatch.setenv("CW_SNAPSHOT_CONFIG", "~/config.yaml")
    assert run("list").code == 0
    assert run("ps").code == 0
    monkeypatch.setenv("CW_SNAPSHOT_REPOSITORY", "~/b")
    assert run("repo", "init").code == 0
    assert run("repo", "init", "--repo=~/c").code == 0
    assert run("ps", "--state-dir=~/other").code == 0
    assert {path.name for path in home.iterdir()} >= {"a", "b", "c", "state", "other"}
    assert not list(Path.cwd().iterdir())


def test_files_and_folders(run: Run, snapshot: str, repository: Path, home: Path) -> None:
    (home / "key").write_bytes(bytes(range(32)))
    (home / "policy.yaml").write_text(
        "version: 1\npolicies: [{name: a, selector: {job_id: a}, schedule: {every: 1h}}]\n"
    )
    assert run("repo", "init", "--repo=~/copy", "--encrypt", "--key-file=~/key").code == 0
    assert run("repo", "copy", "--to-repo=~/copy", "--to-key-file=~/key", "best").code == 0
    assert run("policy", "check", "~/policy.yaml").code == 0
    assert Repository.open(str(repository)).list_snapshots()
    done = run("list", "--repo=~nobody-such/x")
    assert (done.code, "no user 'nobody-such'" in done.err) == (2, True)
    done = run("policy", "check", "~nobody-such/x")
    assert (done.code, "no user 'nobody-such'" in done.err) == (2, True)
    assert not list(Path.cwd().iterdir())
