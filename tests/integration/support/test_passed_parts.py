"""tests/passed.txt vouches only for a whole part that has passed on the checkout's files."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[3]
COMMIT = "git add -A && git commit -qm change"


@pytest.fixture
def shell(tmp_path):
    def run(line):
        environment = {"PATH": os.environ["PATH"]}
        return subprocess.run(
            ["bash", "-c", line], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )

    run("git init -q && mkdir scripts tests && touch source tests/passed.txt")
    run("git config user.name a && git config user.email a@b")
    shutil.copy(PROJECT / "scripts/passed-parts", tmp_path / "scripts")
    run(f"echo 'echo main soak' >scripts/test && chmod +x scripts/test && {COMMIT}").check_returncode()
    return run


def test_a_pass_counts_until_a_file_changes(shell):
    shell("scripts/passed-parts main true")
    assert shell("scripts/passed-parts").stdout == "soak: no pass is recorded\n"
    assert shell(f"scripts/passed-parts soak true && {COMMIT} && scripts/passed-parts").returncode == 0
    check = shell(f"echo new >source && {COMMIT} && scripts/passed-parts soak true && scripts/passed-parts")
    assert check.returncode == 1
    assert check.stdout.startswith("main: last passed on") and "soak" not in check.stdout


def test_a_pass_is_carried_over_to_one_commit_and_the_commit_says_why(shell, tmp_path):
    passed_on = shell("git rev-parse --short=12 HEAD").stdout.strip()
    shell(f"scripts/passed-parts main true && scripts/passed-parts soak true && echo new >source && {COMMIT}")
    carried_to = shell("git rev-parse --short=12 HEAD").stdout.strip()

    check = shell("scripts/passed-parts --carry 'only a & help text changed' soak && scripts/passed-parts")

    assert check.stdout == f"main: last passed on {passed_on}, which has other files\n"
    soak = (tmp_path / "tests/passed.txt").read_text().splitlines()[-1]
    assert soak.split()[:2] == ["soak", carried_to] and len(soak.split()) == 3
    message = shell("git log -1 --format=%B -- tests/passed.txt").stdout
    assert "only a & help text changed" in message and f"soak: from {passed_on}" in message
    assert shell("git status --porcelain").stdout == ""
    assert "soak: last passed" in shell(f"echo newer >source && {COMMIT} && scripts/passed-parts").stdout


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("scripts/passed-parts --carry 'a comment changed' main soak", "soak has no pass"),
        ("scripts/passed-parts --carry soak main", "takes a reason"),
        ("echo more >source; scripts/passed-parts --carry 'a comment changed' main", "commit your changes"),
    ],
)
def test_carrying_over_needs_a_pass_a_reason_and_a_commit(shell, line, cause):
    shell(f"scripts/passed-parts main true && echo new >source && {COMMIT}").check_returncode()
    refused = shell(line)
    assert refused.returncode == 2 and cause in refused.stderr
    assert "main: last passed" in shell("scripts/passed-parts").stdout


@pytest.mark.parametrize(
    ("changed", "status"),
    [("README.md", 0), ("docs/guide.md", 0), ("docs/picture.png", 0), ("tests/data.md", 1)],
)
def test_a_change_to_the_docs_alone_voids_no_pass(shell, changed, status):
    shell("scripts/passed-parts main true && scripts/passed-parts soak true && mkdir docs").check_returncode()
    assert shell(f"echo new >{changed} && scripts/passed-parts").returncode == status
    assert shell(f"{COMMIT} && scripts/passed-parts").returncode == status


@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("scripts/passed-parts main sh -c 'exit 5'", 5),
        ("PYTEST_ADDOPTS='-v -k few' scripts/passed-parts main true", 0),
        ("echo mended >source; scripts/passed-parts main git checkout source", 0),
        ("scripts/passed-parts main touch added", 0),
        ("rm -rf .git; scripts/passed-parts main true", 0),
    ],
)
def test_other_runs_keep_their_status_and_are_not_recorded(shell, tmp_path, line, status):
    assert shell(line).returncode == status
    assert (tmp_path / "tests/passed.txt").read_text() == ""
