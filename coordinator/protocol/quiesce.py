"""Find a quiesce point: a point where all ranks have made the same NCCL calls. On the wire, this is phase
CUT.

Calls are counted by *key*: a communicator `ID` for collectives, `ID:FROM:TO` for sends and receives. A frozen
rank may begin another call only while it is behind a target *on any key*. The targets are the largest counts
reported so far.

Invariant: when every rank has reported exactly its targets, no rank can proceed, and every call that was
begun has been begun by all its peers. NCCL demands one global order of calls, so such a point lies ahead.
Ranks may still fail to reach it, if they wait for each other by other means; then all are thawed, and nothing
has been destroyed. This module does no I/O, and its tests search all interleavings.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from functools import lru_cache
from typing import Literal

from cw_snapshot.coordinator.protocol import keeping, recreating
from cw_snapshot.coordinator.protocol.messages.quiesce import (
    FailureReply,
    QuiesceReply,
    QuiesceReport,
    RankReply,
    RankStatus,
    RankStep,
)

CallCounts = dict[str, int]


_TRIES = 4
_MAX_REASONS = 8


def raise_targets(targets: Mapping[str, int], statuses: Iterable[RankStatus]) -> CallCounts:
    raised = dict(targets)
    for status in statuses:
        for key, count in status["counts"].items():
            if count > raised.get(key, -1):
                raised[key] = count
    return raised


def unreached_targets(targets: Mapping[str, int], statuses: Sequence[RankStatus]) -> list[CallCounts]:
    """Return, for each process, the NCCL call counts that it has yet to reach for the quiesce point, by
    communicator or by pair of sender and receiver.
    """
    # Plain loops: this runs in the pause, for every communicator of every rank.
    pairs = _keys_of_pairs(tuple(targets))
    unreached = []
    for status in statuses:
        counts = status["counts"]
        lacking = {}
        for comm in status["comms"]:
            name = comm["id"]
            if counts.get(name, 0) < targets.get(name, 0):
                lacking[name] = targets[name]
            if name in pairs:
                for key in pairs[name].get(comm["rank"], ()):
                    if counts.get(key, 0) < targets[key]:
                        lacking[key] = targets[key]
        unreached.append(lacking)
    return unreached


@lru_cache(maxsize=1)  # the keys rarely change between rounds
def _keys_of_pairs(keys: tuple[str, ...]) -> Mapping[str, Mapping[int, Sequence[str]]]:
    """Return the keys of sends and receives, by communicator and by the rank at either end."""
    pairs: dict[str, dict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
    for key in keys:
        name, *ends = key.split(":")
        for end in ends:
            pairs[name][int(end)].append(key)
    return pairs


def incomplete_communicators(statuses: Iterable[RankStatus]) -> dict[str, str]:
    """Return the NCCL communicators for which some ranks are missing from `statuses`. Each communicator's id
    maps to a message that says how many of its ranks were found.
    """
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
    """The coordinator's side of the search for a quiesce point. In each round, it gets the NCCL call counts
    of all processes, and returns what they are to do next.

    :param patience: how long nothing may change before a try is given up and the ranks run freely again. It
        doubles with each try.
    :param longest: a try ends after this time even if ranks keep making calls.
    """

    def __init__(self, patience: timedelta, longest: timedelta) -> None:
        self._patience, self._longest = patience.total_seconds(), longest.total_seconds()
        self._tries = 1
        self._take = 1 + secrets.randbelow((1 << 32) - 1)
        self._targets: CallCounts = {}
        self._last: list[RankStatus] | None = None
        self._begun = self._changed = self._nudged = 0.0

    def __call__(self, reports: Mapping[str, QuiesceReport], now: float) -> dict[str, QuiesceReply]:
        """Return what each participant is to do next to reach the quiesce point, given the NCCL call counts
        that all have reported.

        :param reports: by participant.
        :param now: seconds on a monotonic clock.
        """
        names = [name for name in sorted(reports) for _ in reports[name]["statuses"]]
        statuses = [status for name in sorted(reports) for status in reports[name]["statuses"]]
        not_kept = keeping.obstacles(names, statuses)[:_MAX_REASONS]
        if not_kept and keeping.need_keeping(statuses):
            return dict.fromkeys(sorted(reports), FailureReply(step="refuse", why=not_kept))
        step, values = self._decide(statuses, now)
        if step == "fail":
            failure: FailureReply = {"step": step, "why": self._failure_reasons(names, statuses)}
            return dict.fromkeys(sorted(reports), failure)
        each = iter(values or [{}] * len(statuses))
        replies = {
            name: RankReply(step=step, values=[next(each) for _ in reports[name]["statuses"]])
            for name in sorted(reports)
        }
        if step == "arm" and not keeping.all_can_keep(statuses):
            for name, reply in replies.items():
                if reports[name].get("joins_ids"):
                    recreating.name_ids_once(reply)
        if step == "arm" and not_kept:
            replies[names[0]]["not_kept"] = not_kept
        return {**replies}

    def _decide(
        self, statuses: list[RankStatus], now: float
    ) -> tuple[RankStep | Literal["fail"], Sequence[Mapping[str, int | str]]]:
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
            return "target", lagging
        if keeping.all_can_keep(statuses):
            return "arm", keeping.arm_arguments(self._take, statuses)
        return recreating.prepare_or_arm(statuses)

    def _try_again(self) -> Literal["retry", "fail"]:
        if self._tries == _TRIES:
            return "fail"
        self._tries += 1
        self._patience *= 2
        self._targets, self._last = {}, None
        return "retry"

    def _failure_reasons(self, participants: Sequence[str], statuses: Sequence[RankStatus]) -> list[str]:
        found = list(incomplete_communicators(statuses).values())
        lagging = unreached_targets(self._targets, statuses)
        for participant, status, lacks in zip(participants, statuses, lagging, strict=True):
            who = f"{participant} pid {status['pid']}".strip()
            found += [
                f"{who} made {status['counts'].get(k, 0)} of {n} calls on communicator {k}"
                for k, n in lacks.items()
            ]
            found += [f"{who} is inside an NCCL call or group, or a graph's capture"] * status["busy"]
        return found[:_MAX_REASONS]
