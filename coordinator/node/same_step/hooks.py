"""Finds the same-step hooks in a tree's processes, and sends requests to them (same_step/control.py).

The *hook* is our code in each rank, which records the training steps in a *journal*. After a failure, the
restored job uses that to skip ahead to the step of the failure: the *replay*. A replay is *proven* once the
steps after it have matched the first run. See docs/internals/same-step.md.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import IO, TYPE_CHECKING, Any, cast

from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu.nccl import plugin_control

if TYPE_CHECKING:
    from cw_snapshot.same_step.answers import HookReply, HookStatus

REPLAY_CODE = "same-step-replay"
_PATIENCE = timedelta(seconds=10)


@dataclass(frozen=True, slots=True)
class HookedRank:
    """A process whose hook has passed an optimizer step."""

    pid: int
    rank: int
    step: int
    taken_at: int
    """The step at which the last take began."""
    last_stop: int
    """The last step that a replay can't skip, for the reason `why_last_stop`."""
    obstacle: str
    """Why a recovery could only go back to the snapshot; empty if the rank is ready."""
    replay: str
    """The phase of its replay, as long as that is not proven; otherwise empty."""
    doubt: str = ""
    """Why some failures would lead back to the snapshot, although there is no obstacle."""
    why_last_stop: str = ""
    journal_from: int = 0
    """The oldest step in its journal."""
    mirrors: int | None = None
    """The rank whose journal it has a copy of. None for the hooks up to 56b7c01c, which don't say."""
    tolerant: bool | None = None
    """Whether its proof has a tolerance. None if the job has a hook that knows only the exact proof."""


def ask_hook(
    pid: int, do: str, files: Sequence[IO[bytes]] = (), patience: timedelta = _PATIENCE, **values: Any
) -> HookReply:
    """Send a request to a process's hook. The answer is empty if it has none.

    :raises CwError: it is silent, or refuses.
    """
    line = json.dumps({"do": do, **values})
    descriptors = [file.fileno() for file in files]
    answer = plugin_control.request(pid, line, patience, kind="step", descriptors=descriptors)
    return cast("HookReply", answer or {})


def _hooked_rank(pid: int, rank: int, status: HookStatus) -> HookedRank:
    return HookedRank(
        pid=pid,
        rank=int(rank),
        step=int(status["step"]),
        taken_at=int(status["taken_at"]),
        last_stop=int(status["last_stop"]),
        obstacle=str(status["obstacle"]),
        replay=str(status["replay"]),
        doubt=str(status.get("doubt", ""))[:500],
        why_last_stop=str(status.get("why_last_stop", ""))[:500],
        journal_from=int(status.get("journal_from", 0)),
        mirrors=int(status["mirrors"]) if "mirrors" in status else None,
        tolerant=None if status.get("tolerant") is None else bool(status["tolerant"]),
    )


def find_ranks(pids: Iterable[int], do: str = "status") -> tuple[list[HookedRank], str]:
    """Return the ranks among these processes, and why they are not ready for a recovery, if they are not."""
    ranks = []
    problems = []
    has_hook = False
    for pid in pids:
        try:
            answer = ask_hook(pid, do)
            has_hook |= bool(answer)
            rank = answer.get("rank")
            if rank is not None:
                ranks.append(_hooked_rank(pid, rank, answer))
            elif answer.get("obstacle"):
                problems.append(str(answer["obstacle"]))
        except (CwError, KeyError, TypeError, ValueError):
            problems.append(f"process {pid} does not answer")
    rank_obstacles = [f"rank {rank.rank}: {rank.obstacle}" for rank in ranks if rank.obstacle]
    problems = rank_obstacles + problems  # only the first is reported
    if not ranks and has_hook:
        problems.append("no rank has made an optimizer step in a process group of two or more yet")
    elif not ranks:
        problems.append(
            "no process has imported torch yet, or the job's Python is older than 3.9, "
            "or the job has replaced its PYTHONPATH"
        )
    return ranks, problems[0][:500] if problems else ""


def before_take(pids: Iterable[int], *, plan_only: bool) -> list[Finding]:
    """Let the hooks trim their journals. Refuse while a replay is not proven: its state may be wrong."""
    ranks, _ = find_ranks(pids, "status" if plan_only else "take")
    fix = (
        "try again when `cw-snapshot recover` has ended. If no `recover` is running, "
        "run `cw-snapshot recover`"
    )
    what = (
        "the job's replay is not proven yet: the steps after a same-step recovery must first "
        "match the original run"
    )
    for rank in ranks:
        if rank.replay:
            return [Finding(REPLAY_CODE, Severity.REFUSAL, what, f"rank {rank.rank} is {rank.replay}", fix)]
    return []
