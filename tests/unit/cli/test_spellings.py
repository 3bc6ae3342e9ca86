"""Former spellings do what the new ones do, and are hidden."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest

from cw_snapshot.cli.main import main
from cw_snapshot.cli.manual.completion import complete
from tests.support.cli.fixtures import Run

OPTIONS = [
    ("stop j", "--kill-after", "--grace"),
    ("take j", "--notice-period", "--grace"),
    ("resume-or-run --job-id j", "--notice-period", "--grace"),
    ("repo prune", "--free-after", "--grace"),
    ("repo copy", "--to-repo", "--to"),
    ("recover j", "--spares", "--to"),
    ("recover j", "--proof-timeout", "--wait"),
    ("lab up", "--node-count", "--nodes"),
    ("lab up", "--nic-count", "--nics"),
    ("kubernetes-peers f", "--authority-dir", "--authority"),
]


def parsed(line: str) -> dict[str, object]:
    command, words = main, line.split()
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    return command.make_context("test", words, resilient_parsing=True).params


@pytest.mark.parametrize(("line", "new", "old"), OPTIONS)
def test_renamed_options(run: Run, line: str, new: str, old: str) -> None:
    assert parsed(f"{line} {new} 7") == parsed(f"{line} {old} 7") != parsed(line)
    for shown in (run(*line.split(), "--help").out, "\n".join(complete(main, [*line.split(), "--"]))):
        assert {new, old} & set(re.findall(r"--[a-z-]+", shown)) == {new}


@pytest.mark.parametrize("line", ["take j", "restore s", "migrate j", "recover j", "repo prune"])
def test_plan_and_dry_run(line: str) -> None:
    assert parsed(f"{line} --plan") == parsed(f"{line} --dry-run") != parsed(line)


@pytest.mark.usefixtures("ended_job")
@pytest.mark.parametrize(
    ("new", "old", "status"),
    [
        ("network plugin-path", "links --plugin", 0),
        ("network plugin-path --profiler", "links --profiler", 0),
        ("network test --nodes a", "links --test --nodes a", 2),
        (
            "goodput --example gold --print-inputs",
            "policy explain --goodput --example gold --print-inputs",
            0,
        ),
        ("status-page --output /dev/null", "report --html --output /dev/null", 3),
        ("settle nobody", "migrate nobody --settle", 6),
        ("settle done --assume-dead a", "migrate done --settle --assume-dead a", 2),
        ("rm-job done nobody", "rm --job done --job nobody", 6),
        ("lab reconnect --lab none n1 eth0", "lab mend --lab none n1 eth0", 6),
    ],
)
def test_modes_that_became_commands(run: Run, new: str, old: str, status: int) -> None:
    now, then = (run(*line.split(), "--json") for line in (new, old))
    assert (now.code, now.json) == (status, then.json) and then.code == status


def test_former_modes_are_hidden(run: Run) -> None:
    lines = ("links", "policy explain", "report", "migrate", "rm", "lab")
    shown = "".join(run(*line.split(), "--help").out for line in lines)
    assert not re.findall(r"--test|--plugin|--goodput|--html|--settle|--job JOB +Inst|\bmend\b", shown)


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
