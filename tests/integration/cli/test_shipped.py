"""Man pages and systemd units, read by the programs that they are for."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from string import Template

import click
import pytest

from cw_snapshot.cli import shipped
from cw_snapshot.cli.main import COMMANDS, main

UNITS = sorted((Path(__file__).parents[3] / "deploy").glob("*.service"))


def quietly(*words: str | Path, **variables: str) -> str:
    done = subprocess.run(words, capture_output=True, text=True, check=False, env=os.environ | variables)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.fixture
def manual(tmp_path: Path) -> Path:
    shipped.write(tmp_path)
    return tmp_path / "man"


def test_man_shows_a_page(manual: Path) -> None:
    page = quietly("man", "cw-snapshot", "take", MANPATH=str(manual), LC_ALL="C.UTF-8")
    assert " cw-snapshot take llama --on-signal USR1 --notice-period 60s --stop\n" in page
    assert "--max-pause DURATION" in page
    assert re.search(r"EXIT STATUS.*\n +10 +the job may be harmed", page, re.DOTALL)


def test_every_command_has_a_page_without_warnings(manual: Path) -> None:
    pages = {page.stem: page for page in manual.glob("man1/*.1")}
    assert {f"cw-snapshot-{name}" for name in (*COMMANDS, "repo-key-add", "lab-up")} < set(pages)
    quietly("groff", "-man", "-Tutf8", "-ww", "-z", *pages.values())


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_accepts_the_unit(unit: Path, manual: Path, tmp_path: Path) -> None:
    ours = Path(sys.executable).with_name("cw-snapshot")
    (tmp_path / unit.name).write_text(unit.read_text().replace("=/usr/bin/cw-snapshot ", f"={ours} "))
    quietly("systemd-analyze", "verify", "--recursive-errors=no", tmp_path / unit.name, MANPATH=str(manual))


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_the_units_commands_parse(unit: Path) -> None:
    text = unit.read_text().replace("\\\n", " ")
    variables = dict(
        re.findall(r"^Environment=(\w+)=(.*)", text, re.MULTILINE), AGENT_LISTEN="127.0.0.1:7431"
    )
    lines = re.findall(r"^Exec\w+=/usr/bin/cw-snapshot (.*)", text, re.MULTILINE)
    assert lines
    for line in lines:
        command, words = main, shlex.split(Template(line).substitute(variables))
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        command.make_context("unit", words)


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_never_gives_up_restarting(unit: Path) -> None:
    """By default it refuses the sixth start within ten seconds (systemd.unit(5))."""
    keys = dict(re.findall(r"^(\w+)=(.*)", unit.read_text(), re.MULTILINE))
    assert keys.get("StartLimitIntervalSec") == "0" or 5 * int(keys["RestartSec"]) >= 10


def test_systemd_kills_only_the_agent() -> None:
    """tests/release/test_upgrade.py shows that jobs survive that."""
    assert {"KillMode=process", "OOMPolicy=continue"} < set(UNITS[0].read_text().splitlines())
