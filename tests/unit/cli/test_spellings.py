"""Aliases of options, and the suggestions for mistyped names."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from cw_snapshot.cli.main import main
from tests.support.cli.fixtures import Run


def parsed(line: str) -> dict[str, object]:
    command, words = main, line.split()
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    return command.make_context("test", words, resilient_parsing=True).params


@pytest.mark.parametrize("line", ["take j", "restore s", "migrate j", "recover j", "repo prune"])
def test_plan_and_dry_run(line: str) -> None:
    assert parsed(f"{line} --plan") == parsed(f"{line} --dry-run") != parsed(line)


@pytest.mark.parametrize(
    ("word", "meant"),
    [
        ("prune", "repo prune"),
        ("snapshot", "take"),
        ("snapshots", "list"),
        ("restor", "restore"),
    ],
)
def test_suggestions(run: Run, word: str, meant: str) -> None:
    done = run(word, "llama")
    assert done.code == 2 and f"Did you mean '{meant}'?" in done.err


def test_the_cluster_option_overrides_the_setting(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(tmp_path / "usual.json"))
    done = run("network", "test", "--nodes", "a,b", "--cluster", str(tmp_path / "given.json"))
    assert done.code != 0 and "given.json" in done.err and "usual.json" not in done.err
