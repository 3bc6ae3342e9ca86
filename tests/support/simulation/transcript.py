"""Turns the notes of a story into a short text without times and ids, which a test compares with a file.

The promises say what must never happen. A transcript also holds the order of each command's steps, and what
the operator is told.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator, Sequence
from itertools import groupby

from tests.support.simulation.scheduler import Process

_VIEWS = ("ps", "cluster")
_READS = re.compile(
    r"(sleep|Describe|Job|Logs?|sockets|listeners|cache|lease|store (get|list|holder|after|release).*"
    r"|store \w+ (operations|active-jobs).*|.* probes|repository (get|list|head).*)$"
)
"""The calls whose number and place don't matter."""
_MEASUREMENTS = (
    *("schema", "job", "operation", "pages", "node_facts", "node_times", "paused_at", "addresses"),
    *(
        "phase_ends",
        "phase_durations",
        "predicted_parts_seconds",
        "unchecked",
        "predicted",
        "exit_code",
        "retry",
        "blames",
        "processes",
    ),
)
_LONGEST_LINE = 170


def transcript_of(notes: Sequence[tuple[object, str]]) -> str:
    """Return what has happened in the episodes. A command stands where it has ended."""
    lines = []
    in_episode = False
    for who, text in notes:
        if who == "scenario":
            in_episode = text == "an episode begins"
        elif in_episode:
            lines += _lines_of(who, text)
    snapshots = [text.split()[0] for who, text in notes if who == "repository"]
    shortened = (_without_ids(line, snapshots) for line in lines)
    return "".join(
        textwrap.fill(line, _LONGEST_LINE, subsequent_indent=" " * 8, break_on_hyphens=False) + "\n"
        for line in shortened
    )


def _lines_of(who: object, text: str) -> Iterator[str]:
    if who == "webhook":
        yield f"webhook: {text.partition(':')[0]}"
    elif who == "job":
        if " has ended" in text:
            yield text
    elif not isinstance(who, Process):
        yield f"{who}: {text}"
    elif _is_routine(who):
        return
    elif text.startswith("exits with"):
        yield f"{who.machine.name}$ {' '.join(word for word in who.argv[1:] if word != '--json')}"
        yield f"    calls: {_calls_of(who)}"
        yield f"    exit {who.status}: {_brief(json.loads(who.stdout.getvalue() or '{}'))}"
    elif who.role in ("runner", "agent") or text.startswith("waiting"):  # a command's report has the rest
        yield f"{who.machine.name}/{who.role}: {text.removeprefix('job: ')}"


def _is_routine(process: Process) -> bool:
    is_policys_take = process.argv[1:] == ["take", "job", "--json"]
    return process.role in _VIEWS or is_policys_take


def _calls_of(command: Process) -> str:
    """Return a command's calls in their order. A call to several nodes, or a poll, stands once."""
    calls = [re.fullmatch(r"(.*?)( n\d+)?", call).groups("") for call in command.calls]
    steps = []
    for name, alike in groupby((call for call in calls if not _READS.match(call[0])), lambda call: call[0]):
        nodes = sorted({node.removeprefix(" n") for _, node in alike})
        steps.append(f"{name}@{''.join(nodes)}".removesuffix("@"))
    return re.sub(r"store |cluster-jobs/", "", ", ".join(steps))


def _brief(value: object) -> str:
    if isinstance(value, dict):
        names = (name for name in value if name not in _MEASUREMENTS and "bytes" not in name)
        parts = {name: _brief(value[name]) for name in names}
        return "{" + ", ".join(f"{name}: {part}" for name, part in parts.items() if part.strip("{}[]")) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_brief, value))}]"
    return "" if value is None or value is False else str(value)


def _without_ids(line: str, snapshots: Sequence[str]) -> str:
    for number, snapshot in enumerate(snapshots, 1):
        line = line.replace(snapshot, f"snapshot-{number}")
    line = re.sub(r"\d{8}T\d{6}Z?[-\w]*|\d{4}-\d\d-\d\dT[\d:+Z]+|\b5\d{6}\b", "ID", line)
    line = re.sub(r"(/[a-z]+):\d+| at 127[\d.:]+\d|, paused \d+ ms", r"\1", line)
    # Timeouts and polls end at whole and half seconds, so neither is a good place to round.
    return re.sub(r"\d+\.\d+(e-\d+)?", lambda seconds: str(int(float(seconds[0]) + 0.25)), line)
