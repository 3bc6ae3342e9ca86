"""Brings one tree's ranks to the end of a training step, and has them free torch's cached GPU memory there,
so that a take copies less (docs/internals/nccl.md#cutting-between-steps).

A rank *stands* while it waits at the end of a step. The *cut* is the point at which the take pauses the job.
`seek` runs before the search for a quiesce point, and `trim` once the ranks are *armed*: held at that point.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import cast

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.messages.quiesce import (
    QuiesceReply,
    QuiesceReport,
    RankStatus,
    StepEndReport,
)
from cw_snapshot.snapshot.findings import BETWEEN_STEPS, WITHIN_STEP, Finding, Severity
from cw_snapshot.snapshot.gpu.nccl.control import POLL_SECONDS, NcclRanks, polls
from cw_snapshot.snapshot.gpu.nccl.status import NcclStatus

_MIB = 1 << 20
_MOST_FREE_SHARE = 0.15
_FEW_BYTES = 256 * _MIB
"""The report advises on the free blocks between live tensors if they exceed that share of the tensors, and
this many bytes a rank.
"""
_EXPAND = "to copy less, start the job with PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True"
_HAD_TO_LEAVE = "the ranks had to leave the end of their step to reach a common point in their NCCL calls"


def for_coordinator(statuses: list[NcclStatus]) -> list[RankStatus]:
    """Return only the fields that the coordinator reads, since it parses the statuses of all ranks."""
    fields = RankStatus.__annotations__
    rank_statuses = [{name: value for name, value in status.items() if name in fields} for status in statuses]
    return cast("list[RankStatus]", rank_statuses)


class TreeStepEnd:
    """One tree's part in a cut between two steps. A tree whose job has not asked for that takes part too,
    since only the coordinator knows about the other trees.

    :param wanted: the tree was started with `--between-steps`.
    :param obstacle: why this node does not allow it, even if other trees want it.
    """

    def __init__(self, *, wanted: bool = False, obstacle: str = "") -> None:
        self._wanted = wanted
        self._obstacle = obstacle
        self._why = ["the take did not look for the end of a step"]
        """Why the ranks don't stand at the end of a step; empty if they do."""
        self.stands_since: float | None = None
        """When (CLOCK_MONOTONIC) the first rank was seen at the end of the step at which all stand."""
        self.known_to_coordinator: list[RankStatus] = []
        """The statuses that the coordinator remembers from the first round of `seek`, so that later reports
        can be brief.
        """

    def seek(self, ranks: NcclRanks, confer: Callable[[QuiesceReport], QuiesceReply], lease_ms: int) -> None:
        """Return when all ranks of the job stand at the end of a step, or all run freely again.

        :param confer: sends the coordinator a report, and returns its reply. The reply's `step` is an
            instruction: `seek` to go on, or `sought` at the end.
        :param lease_ms: how long the ranks wait for our next command before they run on by themselves.
        """
        statuses = ranks.send("status")
        has_sent_seek = False
        self.known_to_coordinator = for_coordinator(statuses)
        standing_since: dict[tuple[int, int], float] = {}
        while True:
            now = runtime.monotonic()
            standing_since = {key: standing_since.get(key, now) for key in _standing(statuses)}
            seeking = StepEndReport(wanted=self._wanted, ranks=for_coordinator(statuses))
            if self._obstacle:
                seeking["obstacle"] = self._obstacle
            reply = confer({"seeking": seeking})
            if reply["step"] != "seek":
                break
            runtime.sleep(POLL_SECONDS)
            statuses = ranks.send(f"seek {lease_ms}", reply["values"])
            has_sent_seek = True
        if reply["step"] != "sought":
            raise ValueError(f"the coordinator sent the unexpected step {reply['step']!r}")
        self._why = reply["why"]
        if not self._why:
            self.stands_since = min(standing_since.values(), default=None)
        elif has_sent_seek:
            ranks.send("thaw")

    def trim(self, ranks: NcclRanks, limit: timedelta) -> list[Finding]:
        """Have the ranks free their allocators' free blocks, and return what the take reports about its cut.
        The ranks must be armed: then no GPU work waits for a peer, which freeing would wait for.
        """
        if not self._wanted:
            return []
        if self._why:
            return [_within_step(self._why)]
        statuses = ranks.send("status")
        if len(_standing(statuses)) < len(statuses):
            return [_within_step([_HAD_TO_LEAVE])]
        for _ in polls(limit):
            statuses = ranks.send("trim")
            if all(status["steps"]["trimmed"] for status in statuses):
                break
        return [_outcome(statuses)] if statuses else []


def _standing(statuses: list[NcclStatus]) -> list[tuple[int, int]]:
    """Return the pid and the step's number of each rank that stands at the end of a step."""
    return [
        (status["pid"], status["steps"]["number"])
        for status in statuses
        if status.get("steps", {}).get("stands")
    ]


def _outcome(statuses: list[NcclStatus]) -> Finding:
    for status in statuses:
        steps = status["steps"]
        if steps["failure"] or not steps["trimmed"]:
            why = steps["failure"][:200] or "it took too long"
            return _within_step([f"pid {status['pid']} did not free its cache: {why}"])

    before = sum(status["steps"]["before"] for status in statuses)
    after = sum(status["steps"]["after"] for status in statuses)
    live = sum(status["steps"]["live"] for status in statuses)
    sizes = f"{before // _MIB} MiB and kept {after // _MIB} MiB, of which {live // _MIB} MiB are live tensors"
    what = "the job was cut between two steps, without its allocator's free blocks"
    evidence = f"after step {statuses[0]['steps']['number']}, torch held {sizes}"
    scattered = after - live > max(_MOST_FREE_SHARE * live, _FEW_BYTES * len(statuses))
    return Finding(BETWEEN_STEPS, Severity.WARNING, what, evidence, _EXPAND if scattered else "")


def _within_step(why: list[str]) -> Finding:
    what = "the job was not cut between two steps with its cache freed, so all its GPU memory is copied"
    fix = "none if the job was starting or evaluating; if its steps are long, raise the setting `step_wait`"
    return Finding(WITHIN_STEP, Severity.WARNING, what, "; ".join(why), fix)
