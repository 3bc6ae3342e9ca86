"""Every command and option that a message or a page names exists."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from cw_snapshot.cli.main import COMMANDS, main
from cw_snapshot.coordinator.cluster.jobs import ClusterJobRunsError, NoJobInterfaceError
from cw_snapshot.coordinator.records.jobs.errors import JobRunsError

PROJECT = Path(__file__).parents[3]
_QUOTED = re.compile(rf"`(?:sudo )?(?:cw-snapshot\s+|(?=(?:{'|'.join(COMMANDS)})\s))([a-z][^`]*)`")
_TYPED = re.compile(rf"(?m)^\s*(?:[#$] )?(?:sudo |exec )?cw-snapshot +((?:{'|'.join(COMMANDS)}) .*)")
_END = re.compile(r"\s--\s|\s[#|]|[;&]|\$\(")
"""What follows is a job's command, a comment, or the shell's."""


def mistakes(text: str) -> Iterator[str]:
    text = text.replace("\\\n", " ")
    for line in [*_QUOTED.findall(text), *_TYPED.findall(text)]:
        words = _END.split(line)[0].split()
        command: click.Command | None = main
        while isinstance(command, click.Group) and words and re.fullmatch("[a-z][a-z-]*", words[0]):
            command = command.get_command(click.Context(command), words.pop(0))
        if command is None:
            yield f"no such command: {line}"
            continue
        known = {"--help", *(name for one in command.params for name in (*one.opts, *one.secondary_opts))}
        for option in re.findall(r"(?<![\w-])--[a-z][a-z0-9-]*", " ".join(words)):
            if option not in known:
                yield f"no {option}: {line}"


def strings(source: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(source.read_text())):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ("try `cw-snapshot restore {job}\n --job-id other`", 1),
        ("`repo verify --mend`, `cw-snapshot repo mend`", 2),
        ("$ cw-snapshot take llama \\\n --halt", 1),
        ("`cw-snapshot run --job-id a -- python --version`", 0),
    ],
)
def test_mistakes_are_noticed(text: str, wrong: int) -> None:
    assert len(list(mistakes(text))) == wrong


def test_messages_name_what_exists() -> None:
    rooms = ("cli", "coordinator", "errors", "lab", "snapshot", "storage")
    sources = [path for room in rooms for path in (PROJECT / "src/cw_snapshot" / room).rglob("*.py")]
    assert sources
    assert [f"{path}: {bad}" for path in sources for text in strings(path) for bad in mistakes(text)] == []


def test_pages_name_what_exists() -> None:
    pages = [PROJECT / "README.md", *(PROJECT / "docs").rglob("*.md")]
    assert [f"{path}: {bad}" for path in pages for bad in mistakes(path.read_text())] == []


@pytest.mark.parametrize("error", [JobRunsError, ClusterJobRunsError, NoJobInterfaceError])
def test_errors_of_several_commands_say_whose_option_they_mean(error: type[Exception]) -> None:
    assert "--" not in _QUOTED.sub("", error.__doc__ or "")
