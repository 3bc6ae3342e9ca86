"""Find a quiesce point: a point where all ranks have made the same NCCL calls. On the wire, this is phase
CUT.

Calls are counted by *key*: a communicator `ID` for collectives, `ID:FROM:TO` for sends and receives. A key's
*target* is the largest count that any rank has reported for it. During the search the ranks are *frozen*: one
may begin another NCCL call only while it is behind a target *on any key*.

The search goes in rounds. Each participant reports its processes' *whole* statuses, or only the *brief* part
that changes, such as the counts (brief_statuses.py). `QuiesceSearch` replies with the first step that fits:

    refuse     the communicators can be neither kept through the take nor destroyed
    retry      this try is stuck or overdue: let the ranks run freely, then try again (at last, `fail`)
    target     some rank is behind, missing or inside a call: run up to these targets
    prepare    the point is reached: make the ids with which the communicators will be recreated
    arm        the search is over: here are those ids, or the order to keep the communicators

Invariant: when every rank has reported exactly its targets, no rank can proceed, and every call that was
begun has been begun by all its peers. NCCL demands one global order of calls, so such a point lies ahead.
Ranks may still fail to reach it, if they wait for each other by other means; then all run freely again, and
nothing has been destroyed. This module does no I/O, and its tests search all interleavings.

Why "on any key"? Suppose that rank 0 calls communicator B and then A, and rank 1 has begun A. To catch up on
A, rank 0 must first call B, although it is not behind there. That raises B's target for others. With pipeline
parallelism this goes on until the pipeline is flushed, so a take may wait for one training step.
"""

from __future__ import annotations

import secrets
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import lru_cache
from itertools import chain, islice

from cw_snapshot.coordinator.protocol import keeping
from cw_snapshot.coordinator.protocol.brief_statuses import brief_of
from cw_snapshot.coordinator.protocol.messages.quiesce import (
    BriefStatuses,
    FailureReply,
    QuiesceReply,
    QuiesceReport,
    RankReply,
    RankStatus,
)
from cw_snapshot.coordinator.protocol.recreating import RecreationPlan

CallCounts = dict[str, int]


_TRIES = 4
_MAX_REASONS = 8
_UNREACHABLE = 1 << 64
_NO_COUNT = -1
"""Stands for the position of a count that a process does not report, since it has made no such call yet."""


def raise_targets(targets: Mapping[str, int], statuses: Iterable[RankStatus]) -> CallCounts:
    """Return the targets, each raised to the largest count that any process reports for its key."""
    new_targets = dict(targets)
    for status in statuses:
        for key, count in status["counts"].items():
            if count > new_targets.get(key, -1):
                new_targets[key] = count
    return new_targets


def unreached_targets(targets: Mapping[str, int], statuses: Sequence[RankStatus]) -> list[CallCounts]:
    """Return, for each process, the NCCL call counts that it has yet to reach for the quiesce point, by
    communicator or by pair of sender and receiver.
    """
    # Plain loops: this runs for every communicator of every rank.
    pairs = _keys_of_pairs(tuple(targets))
    unreached = []
    for status in statuses:
        counts = status["counts"]
        process_targets = {}
        for comm in status["comms"]:
            name = comm["id"]
            if counts.get(name, 0) < targets.get(name, 0):
                process_targets[name] = targets[name]
            if name in pairs:
                for key in pairs[name].get(comm["rank"], ()):
                    if counts.get(key, 0) < targets[key]:
                        process_targets[key] = targets[key]
        unreached.append(process_targets)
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
        comm: f"only {len(present_ranks)} of the {size} ranks of communicator {comm} are in this job"
        for (comm, size), present_ranks in ranks.items()
        if len(present_ranks) != size
    }


class _TreeCountReader:
    """Maps the flat list of call counts in one tree's brief statuses back to processes and keys.

    :param relevant: for each process, the keys whose targets it must reach.
    """

    def __init__(self, statuses: Sequence[RankStatus], relevant: Iterable[Iterable[str]]) -> None:
        # Keys are interned, so that a lookup in the pause compares no text.
        self._keys: list[str] = []
        """The key of each count in the flat list."""
        self._positions: list[dict[str, int]] = []
        """For each process and relevant key, the position of its count, or `_NO_COUNT`."""
        for status, keys in zip(statuses, relevant, strict=True):
            position_of = {
                key: position for position, key in enumerate(sorted(status["counts"]), len(self._keys))
            }
            self._keys += map(sys.intern, position_of)
            self._positions.append({sys.intern(key): position_of.get(key, _NO_COUNT) for key in keys})
        self._uncounted: list[str] = []
        """The relevant keys on which some process has made no call yet."""
        for positions in self._positions:
            self._uncounted += [key for key, position in positions.items() if position == _NO_COUNT]

    def stands_at(self, targets: CallCounts, counts: list[int]) -> bool:
        """Return whether no process is behind its targets, or ahead of them."""
        # The fast path: every count equals its target. Then only a key without a count can be behind.
        if counts == list(map(targets.get, self._keys)):
            return not any(map(targets.get, self._uncounted))
        # A process may count calls on a communicator that it no longer has, and need not follow there.
        is_ahead = any(count > targets[key] for key, count in zip(self._keys, counts, strict=True))
        return not is_ahead and not any(self.unreached(targets, counts))

    def raise_targets(self, targets: CallCounts, counts: Sequence[int]) -> None:
        for key, count in zip(self._keys, counts, strict=True):
            if count > targets[key]:
                targets[key] = count

    def unreached(self, targets: CallCounts, counts: Sequence[int]) -> list[CallCounts]:
        """Return what `unreached_targets` would for the whole statuses."""
        padded = [*counts, 0]  # `_NO_COUNT` indexes this last element
        return [
            {key: targets[key] for key, position in positions.items() if padded[position] < targets[key]}
            for positions in self._positions
        ]

    def count_of(self, process: int, key: str, counts: Sequence[int]) -> int:
        position = self._positions[process][key]
        return 0 if position == _NO_COUNT else counts[position]


class _JobLayout:
    """All that follows from the ranks' communicators alone, whatever their call counts are.

    :param trees: the statuses of each participant's processes.
    :param earlier_keys: the keys that have a target already. A target stays when no rank reports its key.
    """

    def __init__(self, trees: Mapping[str, list[RankStatus]], earlier_keys: Iterable[str] = ()) -> None:
        self.trees = dict(sorted(trees.items()))
        names = [name for name, tree_statuses in self.trees.items() for _ in tree_statuses]
        statuses = list(chain(*self.trees.values()))
        self.incomplete = incomplete_communicators(statuses)
        self.not_kept = keeping.obstacles(names, statuses)[:_MAX_REASONS]
        """Why the communicators can't be kept, although the job has asked for that."""
        self.needs_keeping = keeping.need_keeping(statuses)
        """Whether the communicators must not be destroyed."""
        self.recreation = None if keeping.all_can_keep(statuses) else RecreationPlan(self.trees)
        """How to recreate the communicators; None if they are kept."""

        keys = dict.fromkeys(chain(earlier_keys, self.incomplete, *(status["counts"] for status in statuses)))
        self.zero_targets = dict.fromkeys(map(sys.intern, keys), 0)
        # Targets that nobody can have reached show which keys are relevant to each process.
        relevant_by_process = iter(unreached_targets(dict.fromkeys(keys, _UNREACHABLE), statuses))
        self.count_readers: dict[str, _TreeCountReader] = {}
        for name, tree_statuses in self.trees.items():
            relevant = [next(relevant_by_process) for _ in tree_statuses]
            self.count_readers[name] = _TreeCountReader(tree_statuses, relevant)


class QuiesceSearch:
    """The coordinator's side of the search for a quiesce point. In each round, it gets the NCCL call counts
    of all processes, and returns what they are to do next.

    :param patience: how long nothing may change before a try is given up and the ranks run freely again. It
        doubles with each try.
    :param longest: a try ends after this time even if ranks keep making calls.
    """

    def __init__(self, patience: timedelta, longest: timedelta) -> None:
        self._patience = patience.total_seconds()
        self._longest = longest.total_seconds()
        self._tries = 1
        self._take_id = 1 + secrets.randbelow((1 << 32) - 1)
        """A random 32-bit number other than 0 that identifies this take; see `keeping.arm_arguments`."""
        self._targets: CallCounts = {}
        self._layout = _JobLayout({})
        self._briefs: dict[str, BriefStatuses] = {}
        """The reports of this try's last round."""
        self._try_began_at = 0.0
        self._last_progress_at = 0.0
        self._last_nudge_at = 0.0

    def learn(self, trees: Mapping[str, list[RankStatus]]) -> bool:
        """Remember these participants' whole statuses, which are needed to read their later brief ones.
        Return whether any status has changed.

        This is most of the search's work, so call it before the pause too.
        """
        known_trees = self._layout.trees
        if all(statuses == known_trees.get(name) for name, statuses in trees.items()):
            return False
        self._layout = _JobLayout({**known_trees, **trees}, self._targets)
        self._targets = self._layout.zero_targets | self._targets
        return True

    def __call__(self, reports: Mapping[str, QuiesceReport], now: float) -> dict[str, QuiesceReply]:
        """Return what each participant is to do next to reach the quiesce point, given the NCCL call counts
        that all have reported.

        :param reports: by participant.
        :param now: seconds on a monotonic clock.
        """
        whole_statuses = {
            name: report["statuses"] for name, report in reports.items() if "statuses" in report
        }
        is_new = self.learn(whole_statuses)
        layout = self._layout
        if layout.not_kept and layout.needs_keeping:
            return dict.fromkeys(layout.trees, FailureReply(step="refuse", why=layout.not_kept))

        briefs = {name: reports[name].get("brief") or brief_of(whole_statuses[name]) for name in layout.trees}
        self._note_round(briefs, now, has_changed=is_new or briefs != self._briefs)
        all_at_targets = self._all_at_targets()
        if not all_at_targets:
            for name, brief in briefs.items():
                layout.count_readers[name].raise_targets(self._targets, brief["counts"])
            all_at_targets = self._all_at_targets()

        is_stuck = now - self._last_progress_at > self._patience
        is_overdue = now - self._try_began_at > self._longest
        if is_stuck or is_overdue:
            return self._retry_or_fail()
        self._nudge_if_quiet(now)
        if layout.incomplete or not all_at_targets:
            return {name: RankReply(step="target", values=self._unreached(name)) for name in briefs}
        return {**self._prepare_or_arm()}

    def _nudge_if_quiet(self, now: float) -> None:
        """Raise the target of each communicator that lacks ranks by one call, if nothing has happened lately.

        The missing ranks may have destroyed it, and so no longer report their counts. The nudge lets the
        other ranks get to destroy it too.
        """
        incomplete = self._layout.incomplete
        quiet_seconds = now - max(self._last_progress_at, self._last_nudge_at)
        if incomplete and quiet_seconds > self._patience / 8:
            self._targets |= {comm: self._targets[comm] + 1 for comm in incomplete}
            self._last_nudge_at = now

    def _note_round(self, briefs: dict[str, BriefStatuses], now: float, *, has_changed: bool) -> None:
        is_first_round_of_try = not self._briefs
        if is_first_round_of_try:
            self._try_began_at = now
            self._last_progress_at = now
            self._last_nudge_at = now
        elif has_changed and not self._layout.incomplete:  # or our own nudges would count as progress
            self._last_progress_at = now
        self._briefs = briefs

    def _unreached(self, participant: str) -> list[CallCounts]:
        return self._layout.count_readers[participant].unreached(
            self._targets, self._briefs[participant]["counts"]
        )

    def _all_at_targets(self) -> bool:
        """Return whether every process is at its targets, and outside any NCCL call."""
        return all(
            not brief["busy"] and self._layout.count_readers[name].stands_at(self._targets, brief["counts"])
            for name, brief in self._briefs.items()
        )

    def _prepare_or_arm(self) -> dict[str, RankReply]:
        layout = self._layout
        if layout.recreation is None:
            return {
                name: RankReply(step="arm", values=keeping.arm_arguments(self._take_id, statuses))
                for name, statuses in layout.trees.items()
            }
        replies = layout.recreation.prepare_or_arm(
            chain(*(brief["fresh"] for brief in self._briefs.values()))
        )
        # Only one node learns why the communicators are not kept, so that the user is warned once.
        first_reply_with_ranks = next(reply for reply in replies.values() if reply["values"])
        if first_reply_with_ranks["step"] == "arm" and layout.not_kept:
            first_reply_with_ranks["not_kept"] = layout.not_kept
        return replies

    def _retry_or_fail(self) -> dict[str, QuiesceReply]:
        trees = self._layout.trees
        if self._tries == _TRIES:
            why = list(islice(self._failure_reasons(), _MAX_REASONS))
            return dict.fromkeys(trees, FailureReply(step="fail", why=why))
        self._tries += 1
        self._patience *= 2
        self._targets = dict(self._layout.zero_targets)
        self._briefs = {}
        return {
            name: RankReply(step="retry", values=[{}] * len(statuses)) for name, statuses in trees.items()
        }

    def _failure_reasons(self) -> Iterator[str]:
        layout = self._layout
        yield from layout.incomplete.values()
        for name, brief in self._briefs.items():
            for process, unreached in enumerate(self._unreached(name)):
                who = f"{name} pid {layout.trees[name][process]['pid']}".strip()
                for key, target in unreached.items():
                    count = layout.count_readers[name].count_of(process, key, brief["counts"])
                    yield f"{who} made {count} of {target} calls on communicator {key}"
                if process in brief["busy"]:
                    yield f"{who} is inside an NCCL call or group, or a graph's capture"
