"""Runs the takes that the leading policy runner asks of this node (`policy/node_takes.py`).

A take is a command of its own, which outlives the runner. Only the event loop uses `_takes`, so it needs
no lock.
"""

from __future__ import annotations

import asyncio
import os
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import NoClusterError
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy import subprocesses
from cw_snapshot.coordinator.policy.subprocesses import CLI_ARGV, CommandResult
from cw_snapshot.coordinator.protocol.messages.slurm import TAKE_VARIABLES, NodeTakeAnswer, NodeTakeQuestion
from cw_snapshot.coordinator.records.jobs.local import check_name

_WAIT_SECONDS = 10
_KEPT_SECONDS = 120
"""How long the result of a take waits for a runner, which may have died."""
_takes: dict[str, asyncio.Task[CommandResult]] = {}


def answer(_node: str, settings: Settings, question: NodeTakeQuestion) -> NodeTakeAnswer:
    if settings.cluster is None:
        raise NoClusterError()
    check_name("job id", question["job"])
    return runtime.wait_for(_answer(settings, question))


async def _answer(settings: Settings, question: NodeTakeQuestion) -> NodeTakeAnswer:
    name = question["id"]
    if question["action"] == "start":
        if name not in _takes:
            _takes[name] = asyncio.create_task(_take(settings, question))
        return {"state": "running"}
    take = _takes.get(name)
    if take is None:
        return {"state": "unknown"}
    # A second cancellation would cut short the wait for the job to be resumed.
    if question["action"] == "abort" and not take.cancelling():
        take.cancel()
    await asyncio.wait([take], timeout=_WAIT_SECONDS)
    if not take.done():
        return {"state": "running"}
    if take.cancelled():
        return {"state": "unknown"}
    result = take.result()
    return {
        "state": "ended",
        "code": result.code,
        "printed": result.printed,
        "stderr_tail": result.stderr_tail,
        "timed_out": result.timed_out,
    }


async def _take(settings: Settings, question: NodeTakeQuestion) -> CommandResult:
    variables = {name: value for name, value in question["variables"].items() if name in TAKE_VARIABLES}
    words = [*CLI_ARGV, "take", question["job"], "--json", *(["--gpu"] if question["gpu"] else [])]
    limit = timedelta(seconds=question["timeout_seconds"])
    try:
        return await subprocesses.run(words, {**os.environ, **settings.to_environment(), **variables}, limit)
    finally:
        asyncio.get_running_loop().call_later(_KEPT_SECONDS, _takes.pop, question["id"])
