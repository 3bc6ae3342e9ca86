"""Find the end of a training step at which all ranks stand (docs/internals/nccl.md). No I/O.

Each rank stops at the next end of a training step, and then *stands* there. Its NCCL calls are not held back.
But another rank may already have begun the following step, and would wait for it forever. So a standing rank
is told to go on to the next end of a step in two cases:

1. It has made fewer NCCL calls than a peer. So when all stand and none is behind, they are also at a quiesce
   point (quiesce.py).
2. It has made fewer steps than another rank, which may be waiting for it outside NCCL. This applies only to a
   rank that was not sent on before: the numbers of steps differ for good once a rank has stepped an optimizer
   alone.

The reply `seek` carries these orders. The reply `sought` ends the search. If that has reasons, the search has
failed, and the job is paused in mid-step instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta

from cw_snapshot._text import first_lines
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.quiesce import (
    QuiesceReply,
    QuiesceReport,
    RankStatus,
    StepEndOrders,
    StepEndOutcome,
)
from cw_snapshot.coordinator.protocol.quiesce import raise_targets, unreached_targets

_STEPS_TO_WAIT = 3
"""A search needs the rest of a step, and one more step if a rank had just begun it. The third is a margin."""
_SLACK_SECONDS = 2.0
_MAX_REASONS = 4


class StepEndSearch:
    """The coordinator's side of the search. In each round it gets the ranks' statuses, and returns what they
    are to do next.

    :param longest: how long the search may last. It ends sooner if the job's steps are short, since a job
        that has missed three steps is doing something else, such as an evaluation.
    """

    def __init__(self, longest: timedelta) -> None:
        self._longest = longest.total_seconds()
        self._began_at: float | None = None
        self._sent_on: set[int] = set()
        """The indexes of the ranks that have been told to go on to the next end of a step."""

    def __call__(self, reports: Mapping[str, QuiesceReport], now: float) -> dict[str, QuiesceReply]:
        """Return a reply for each participant.

        :param now: seconds on a monotonic clock.
        """
        seeking = {name: reports[name]["seeking"] for name in sorted(reports)}
        names: list[str] = []
        ranks: list[RankStatus] = []
        for participant, report in seeking.items():
            names += [f"{participant} pid {rank['pid']}".strip() for rank in report["ranks"]]
            ranks += report["ranks"]
        if self._began_at is None:
            self._began_at = now

        if not any(report["wanted"] for report in seeking.values()):
            return _ended(seeking, ["the job has not asked for it"])
        why = [f"{name}: {report['obstacle']}" for name, report in seeking.items() if "obstacle" in report]
        why = why or self._obstacles(names, ranks)
        if why:
            return _ended(seeking, why)

        highest_counts = raise_targets({}, ranks)
        behind = [bool(calls) for calls in unreached_targets(highest_counts, ranks)]
        if all(map(_stands, ranks)) and not any(behind):
            return _ended(seeking, [])
        why = self._overdue(names, ranks, now - self._began_at, len(reports))
        if why:
            return _ended(seeking, why)

        # The orders are in the order of `ranks`. Each participant gets those of its own ranks.
        orders = iter(self._orders(ranks, behind))
        return {
            name: StepEndOrders(step="seek", values=[next(orders) for _ in report["ranks"]])
            for name, report in seeking.items()
        }

    def _obstacles(self, names: Sequence[str], ranks: Sequence[RankStatus]) -> list[str]:
        """Return the reasons why the search can't succeed, if any."""
        if not self._longest:
            return ["the setting `step_wait` is 0"]
        what = "has made no step of a torch optimizer on a GPU, or has no hook"
        if not ranks:
            return [f"the job {what}"]
        return [f"{name} {what}" for name, rank in zip(names, ranks, strict=True) if "steps" not in rank]

    def _overdue(
        self, names: Sequence[str], ranks: Sequence[RankStatus], waited: float, trees: int
    ) -> list[str]:
        """Return the reasons for giving up if the search has lasted too long, and otherwise none."""
        step_seconds = max(rank["steps"]["longest_ms"] for rank in ranks) / 1000
        # A late node tells its ranks late to stop. Only a large job is likely to have one.
        late_node = min(deadlines.LATE_NODE, deadlines.pause_for_trees(trees)).total_seconds()
        limit = self._longest
        if step_seconds:
            limit = min(limit, _STEPS_TO_WAIT * step_seconds + _SLACK_SECONDS + late_node)
        if waited <= limit:
            return []
        late_ranks = [name for name, rank in zip(names, ranks, strict=True) if not _stands(rank)]
        usual = f"; its steps took up to {step_seconds:.1f} s" if step_seconds else ""
        return [
            f"the job reached no common end of a step in {waited:.1f} s{usual}",
            *(f"{name} is within a step, or does not train" for name in late_ranks),
        ]

    def _orders(self, ranks: Sequence[RankStatus], behind: Sequence[bool]) -> list[dict[str, int]]:
        """Return each rank's order: `{"pass": N}` to go on from the end of step N, or `{}` for no change.

        :param behind: for each rank, whether it has made fewer NCCL calls than a peer.
        """
        furthest = max(_step_to_stand_at(rank) for rank in ranks)
        orders = []
        for index, rank in enumerate(ranks):
            number = rank["steps"]["number"]
            should_catch_up = number < furthest and index not in self._sent_on
            is_behind = behind[index] or should_catch_up
            goes_on = _stands(rank) and is_behind
            orders.append({"pass": number} if goes_on else {})
            if goes_on:
                self._sent_on.add(index)
        return orders


def _ended(participants: Iterable[str], why: Sequence[str]) -> dict[str, QuiesceReply]:
    return dict.fromkeys(participants, StepEndOutcome(step="sought", why=first_lines(why, _MAX_REASONS)))


def _step_to_stand_at(rank: RankStatus) -> int:
    """Return the step at whose end a rank stands, or will stand next."""
    ended_steps = rank["steps"]["number"]
    return ended_steps if _stands(rank) else ended_steps + 1


def _stands(rank: RankStatus) -> bool:
    return rank["steps"]["stands"]
