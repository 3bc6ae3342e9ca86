"""Finds training step numbers in a job's log, which is the only way to know them from outside the job."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.errors import CwError

DEFAULT_STEP_PATTERN = re.compile(r"(?i)\b(?:global_step|step|iteration|iter)\b[\s:='\"#\[]{1,12}([0-9]+)")
_TAIL_LINES = 500
"""How many lines at the end of a job's log are searched for its last training step. There are this many
because a crash may have printed long tracebacks after that step.
"""
_MAX_DIGITS = 18


def steps_in(output: bytes, pattern: re.Pattern[str]) -> list[int]:
    """Return the training step numbers that the pattern's first group finds in a job's output. An unfinished
    last line is skipped, since it may lack digits.
    """
    lines = re.split(r"[\r\n]", output.decode(errors="replace"))[:-1]
    matches = (pattern.search(line) for line in lines)
    numbers = (match[1] or "" for match in matches if match)
    return [int(text) for text in numbers if text.isdecimal() and len(text) <= _MAX_DIGITS]


@dataclass(frozen=True, slots=True)
class LastStep:
    """The last training step number that a job logged before a recovery, and the surviving tree that logged
    it.
    """

    tree: int
    number: int
    ends_log: bool
    """Whether it is the log's last line, so that the log's time is the step's."""


def last_step(
    job: str, survivors: Mapping[int, str], cluster: Cluster, pattern: re.Pattern[str]
) -> LastStep | None:
    """Return the last training step number that a job logged before it lost a node, or None if none is found.

    Only the logs of the lowest and the highest numbered surviving tree are searched, since training
    frameworks print steps on the first or last rank.

    :param survivors: the node of each surviving tree, by tree number.
    """
    if not survivors:
        return None
    for tree in sorted({min(survivors), max(survivors)}):
        with dropping(CwError), cluster.connect([survivors[tree]]) as clients:
            tail = clients[survivors[tree]].log(job, tree, 0, _TAIL_LINES).data
            steps = steps_in(tail, pattern)
            if steps:
                last_line = re.split(rb"[\r\n]", tail.rstrip())[-1]
                return LastStep(tree, steps[-1], ends_log=bool(steps_in(last_line + b"\n", pattern)))
    return None


def first_step(
    job: str,
    tree: int,
    *,
    node: str,
    offset: int,
    cluster: Cluster,
    pattern: re.Pattern[str],
    limit: timedelta,
) -> int | None:
    """Wait for the first training step number that a tree prints after `offset` bytes of its log, and return
    it. Return None if none comes within `limit`.
    """
    deadline = runtime.monotonic() + limit.total_seconds()
    with dropping(CwError), cluster.connect([node]) as clients:
        while runtime.monotonic() < deadline:
            block = clients[node].log(job, tree, offset, None)
            steps = steps_in(block.data, pattern)
            if steps:
                return steps[0]
            if block.ended:
                break
            # An unfinished last line is read again.
            offset += block.data.rfind(b"\n") + 1
            runtime.sleep(deadlines.POLL.total_seconds())
    return None
