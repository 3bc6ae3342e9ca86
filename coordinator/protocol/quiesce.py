"""The cut: bringing all ranks to a point where they have made the same NCCL calls. Pure.

A *key* is what must match: a communicator `ID` for collectives, `ID:FROM:TO` for sends and receives. Frozen
ranks count their calls by key, and may begin another only while they are behind a target *on any key*. The
targets are the largest counts reported so far.

Invariant: when every rank has reported exactly its targets, no rank can move any more, and every call that
was begun has been begun by all its peers. NCCL demands one global order of calls, so such a point lies ahead.
Ranks may still fail to reach it, if they wait for each other by other means; then all are thawed, and nothing
has been destroyed. `tests/coordinator/protocol/test_quiesce.py` searches all interleavings.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from enum import StrEnum

from cw_snapshot.coordinator.protocol.transport import Facts

CallCounts = dict[str, int]
RankStatus = Facts
"""A process's answer (docs/internals/nccl-library.md), with its `pid`."""

_TRIES = 4
_MAX_REASONS = 8


class QuiesceStep(StrEnum):
    """What all nodes do next, with a value for each of their processes."""

    TARGET = "target"
    RETRY = "retry"
    """Thaw, let the job run for a moment, and freeze again."""
    PREPARE = "prepare"
    ARM = "arm"
    """The last step of a cut that was found."""
    FAIL = "fail"


def raise_targets(targets: Mapping[str, int], statuses: Iterable[RankStatus]) -> CallCounts:
    raised = dict(targets)
    for status in statuses:
        for key, count in status["counts"].items():
            raised[key] = max(raised.get(key, 0), count)
    return raised


def unreached_targets(targets: Mapping[str, int], statuses: Sequence[RankStatus]) -> list[CallCounts]:
    """For each process, the targets that concern it and that it has not reached."""
    concerning: dict[tuple[str, int | None], list[str]] = defaultdict(list)
    for key in targets:
        comm, *ends = key.split(":")
        ranks: set[int | None] = {int(end) for end in ends}
        for rank in ranks or {None}:
            concerning[comm, rank].append(key)
    return [
        {
            key: targets[key]
            for comm in status["comms"]
            for key in concerning[comm["id"], None] + concerning[comm["id"], comm["rank"]]
            if status["counts"].get(key, 0) < targets[key]
        }
        for status in statuses
    ]


def incomplete_communicators(statuses: Iterable[RankStatus]) -> dict[str, str]:
    """The communicators of which not all ranks have answered, each with a description."""
    ranks: dict[tuple[str, int], set[int]] = defaultdict(set)
    for status in statuses:
        for comm in status["comms"]:
            ranks[comm["id"], comm["size"]].add(comm["rank"])
    return {
        comm: f"only {len(found)} of the {size} ranks of communicator {comm} are in this job"
        for (comm, size), found in ranks.items()
        if len(found) != size
    }


class QuiesceSearch:
    """The coordinator's side. In each round it gets the statuses of all processes, and names the next step.

    :param patience: how long nothing may change before the ranks are thawed. Doubles with each try.
    :param longest: a try ends after this time even if ranks keep moving.
    """

    def __init__(self, patience: timedelta, longest: timedelta) -> None:
        self._patience, self._longest = patience.total_seconds(), longest.total_seconds()
        self._tries = 1
        self._targets: CallCounts = {}
        self._last: list[RankStatus] | None = None
        self._begun = self._changed = self._nudged = 0.0

    def __call__(self, reports: Mapping[str, Facts], now: float) -> dict[str, Facts]:
        """:param reports: by member, its `statuses`.
        :param now: seconds on a monotonic clock."""
        members = sorted(reports)
        statuses = [{**s, "member": member} for member in members for s in reports[member]["statuses"]]
        step, values = self._decide(statuses, now)
        if step is QuiesceStep.FAIL:
            return dict.fromkeys(members, {"step": step, "why": self._failure_reasons(statuses)})  # noqa: RUF024
        each = iter(values or [{}] * len(statuses))
        return {m: {"step": step, "values": [next(each) for _ in reports[m]["statuses"]]} for m in members}

    def _decide(self, statuses: list[RankStatus], now: float) -> tuple[QuiesceStep, Sequence[Facts]]:
        if self._last is None:
            self._begun = self._nudged = now
        partial = incomplete_communicators(statuses)
        if statuses != self._last and not (partial and self._last):
            self._changed = now
        self._last = statuses
        self._targets = raise_targets(self._targets, statuses)
        if now - self._changed > self._patience or now - self._begun > self._longest:
            return self._try_again(), []
        if partial and now - max(self._changed, self._nudged) > self._patience / 8:
            # Some ranks may have destroyed it and taken their counts along: let the others follow.
            self._targets |= {comm: self._targets.get(comm, 0) + 1 for comm in partial}
            self._nudged = now
        lagging = unreached_targets(self._targets, statuses)
        if partial or any(lagging) or any(status["busy"] for status in statuses):
            return QuiesceStep.TARGET, lagging
        ids = {c["id"]: c.get("fresh") for status in statuses for c in status["comms"] if c["rank"] == 0}
        if not all(ids.values()):
            return QuiesceStep.PREPARE, []
        # A rank that connects its peers in UP would wait in vain for one with an older library.
        how = {"connect": 1} if all(status.get("connects") for status in statuses) else {}
        # Destroying and creating are collective. Any order will do, if it is the same on all ranks.
        orders = [sorted(comm["id"] for comm in status["comms"]) for status in statuses]
        return QuiesceStep.ARM, [how | {comm: ids[comm] for comm in order} for order in orders]

    def _try_again(self) -> QuiesceStep:
        if self._tries == _TRIES:
            return QuiesceStep.FAIL
        self._tries += 1
        self._patience *= 2
        self._targets, self._last = {}, None
        return QuiesceStep.RETRY

    def _failure_reasons(self, statuses: Sequence[RankStatus]) -> list[str]:
        found = list(incomplete_communicators(statuses).values())
        for status, lacks in zip(statuses, unreached_targets(self._targets, statuses), strict=True):
            who = f"{status['member']} pid {status['pid']}".strip()
            found += [
                f"{who} made {status['counts'].get(k, 0)} of {n} calls on {k}" for k, n in lacks.items()
            ]
            found += [f"{who} is inside an NCCL call or group"] * status["busy"]
        return found[:_MAX_REASONS]
