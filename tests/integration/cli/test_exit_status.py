"""What scripts branch on: each command ends with the status of what went wrong, and its help explains it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import click
import pytest

from cw_snapshot.cli.base.command import CliCommand
from cw_snapshot.cli.main import main
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from tests.support.cli.fixtures import Run

ON_REPOSITORIES = (
    ("list",),
    ("show", "x"),
    ("verify", "x"),
    ("restore", "x"),
    ("rm", "x"),
    ("pin", "x"),
    ("unpin", "x"),
    ("repo", "copy", "--to-repo", "/other", "x"),
    ("repo", "diff", "x", "y"),
    ("repo", "export", "x", "/other"),
    ("repo", "key", "list"),
    ("repo", "key", "add"),
    ("repo", "key", "remove", "x"),
    ("repo", "prune"),
    ("repo", "repair-index"),
    ("repo", "stats"),
    ("repo", "verify"),
    ("resume-or-run", "--job-id", "a", "--", "true"),
    ("policy", "run", "POLICY"),
)
ON_JOBS = (
    ("take", "nobody"),
    ("take", "done"),
    ("stop", "nobody"),
    ("wait", "nobody"),
    ("logs", "nobody"),
    ("links", "nobody"),
    ("gpu-back", "nobody"),
)
ON_OPERATIONS = (("abort", "latest"), ("wait", "latest"), ("report", "latest"))
ON_LABS = (
    ("lab", "down"),
    ("lab", "status", "--lab", "x"),
    ("lab", "cut", "n1", "eth0"),
    ("lab", "reconnect", "n1", "eth0"),
)


def explained(words: tuple[str, ...]) -> set[int]:
    """The statuses that the help of a command explains."""
    found: click.Command = main
    context = click.Context(main)
    for word in words:
        if not isinstance(found, click.Group):
            break
        made = found.get_command(context, word)
        assert made is not None
        found = made
    assert isinstance(found, CliCommand)
    return {0, 1, 2, *map(int, found.exit_codes)}


@pytest.fixture
def ends(run: Run, tmp_path: Path) -> Callable[[tuple[str, ...], int], None]:
    """Check the status of a command."""
    policy = tmp_path / "policy.yaml"
    policy.write_text("version: 1\npolicies: [{name: a, selector: {job_id: a}, schedule: {every: 1h}}]\n")

    def check(words: tuple[str, ...], status: int) -> None:
        done = run(*(str(policy) if word == "POLICY" else word for word in words))
        assert done.code == status, done.err
        assert status in explained(words)

    return check


Ends = Callable[[tuple[str, ...], int], None]


@pytest.mark.parametrize("words", ON_REPOSITORIES, ids=" ".join)
def test_repositories(ends: Ends, run: Run, repository: Path, words: tuple[str, ...]) -> None:
    ends(words, 6)  # there is none
    run("repo", "init")
    (repository / "config").write_text("{}")
    ends(words, 7)


@pytest.mark.parametrize("words", ON_JOBS + ON_OPERATIONS + ON_LABS, ids=" ".join)
def test_what_is_not_there(ends: Ends, run: Run, ended_job: JobRecord, words: tuple[str, ...]) -> None:
    run("repo", "init")
    ends(words, 6)


@pytest.mark.parametrize("words", ON_REPOSITORIES + ON_JOBS + ON_OPERATIONS + ON_LABS, ids=" ".join)
def test_users(ends: Ends, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, words: tuple[str, ...]) -> None:
    """A user may work on a repository that they name, and not on the machine's."""
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    own = words in ON_REPOSITORIES and words[0] not in ("restore", "resume-or-run", "policy")
    ends(words, 6 if own else 9)
    (machine := tmp_path / "machine.yaml").write_text(f"repository: {tmp_path / 'machine'}\n")
    monkeypatch.setattr("cw_snapshot.coordinator.config.settings.CONFIG_FILE", str(machine))
    monkeypatch.delenv("CW_SNAPSHOT_REPOSITORY")
    ends(words, 9)
