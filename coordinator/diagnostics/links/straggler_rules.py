"""Find the rank, node or link that all others wait for. See docs/internals/probes.md#slow-ranks-and-links.

A slow rank reaches each NCCL collective last, so it spends the least time inside collectives. A mark is a
rank's sample of that time, taken before a collective.

The ranks are judged first:

1. For each communicator, divide the marks that all its ranks have into 20 slices of time. Leave out the
   longest slice, which may hold a take's pause.
2. Sort the ranks by their time inside collectives, and split them at the widest gap into late and waiting
   ones. The split is "uneven" if the gap is at least 20 % of the time.
3. The split is "steady" if the gap is at least 10 % in 19 of the 20 slices, and stands out from its
   noise. If it is not, try the newer half of the marks.
4. Blame the late ranks of the splits that are uneven and steady. Ranks that wait in another communicator are
   not blamed: they only pass a delay on.
5. Without an uneven split, no rank is slow. That must hold with the longest slice too, since it may have the
   only wait of a long step.

If no rank or node is blamed, the links are judged. A link joins two NICs, and a lane is one connection of our
NCCL net plugin over it. A link is slow if it is busy, and far slower than a comparable one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from statistics import median
from typing import Any, Literal, NamedTuple

SLICES = 20
MIN_SECONDS = 5
_LATE = 0.2
"""The fraction of their time that other ranks must spend waiting for a rank before it counts as slow. It must
be above 0.14, which even equally fast ranks reach when they compete for busy CPUs.
"""
_STEADY_SIGNAL_TO_NOISE = 3
"""The signal-to-noise ratio at which a rank counts as steadily late. The signal is the fraction of time that
other ranks wait for it; the noise is that fraction's median deviation between slices of the observed time.
"""
_SLOWER = 8
_BUSY = 0.2
"""The fraction of the time for which a link's sender must have data in flight before the link can count as
slow. It must also be `_SLOWER` times slower than another link.
"""
_SHOWN = 8


@dataclass(frozen=True, slots=True)
class Straggler:
    """The rank, node or link that slows a job.

    Kind `none` means that the ranks were measured and are equal. With `unknown`, the evidence says why there
    is no answer.
    """

    kind: Literal["rank", "node", "link", "none", "unknown"]
    node: str | None = None
    """The node to migrate away from. For a link, it is None unless the slow end is known."""
    rank: int | None = None
    link: str | None = None
    evidence: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


class RankId(NamedTuple):
    number: int
    node: str
    pid: int


class CollectiveMark(NamedTuple):
    """One timing sample of a rank: the time on its own clock, and the total time that it has spent inside
    NCCL collectives so far, both in seconds.
    """

    at: float
    inside: float


@dataclass(frozen=True, slots=True)
class CommunicatorTimes:
    """The times that the ranks of one NCCL communicator have spent in collectives."""

    size: int
    marks: Mapping[RankId, Mapping[int, CollectiveMark]]
    """Each rank's samples of its clock and of its total time inside collectives, by the sequence number of
    the collective before which each was taken.
    """
    timed: bool = True
    """Whether this communicator's timings can be trusted. False once a rank has sent to itself, as in an
    all-to-all: NCCL then reports wrong times.
    """


class LinkEnd(NamedTuple):
    node: str
    nic: str

    def __str__(self) -> str:
        return f"{self.node}:{self.nic}"


@dataclass(frozen=True, slots=True)
class LaneStats:
    """The traffic statistics of one NIC-to-NIC connection of our NCCL net plugin, as its sender measured
    them.
    """

    source: LinkEnd
    target: LinkEnd
    samples: int
    """The number of one-second samples in which the connection delivered data."""
    busy: float
    """The fraction of the time in which the connection had data in flight."""
    rate: float
    """The connection's bytes per second while it had data in flight."""
    chunk_seconds: float
    """How long it takes to deliver one piece of data."""


@dataclass(frozen=True, slots=True)
class _RankSplit:
    """The ranks of an NCCL communicator, divided into those that arrive late at collectives and those that
    wait for them. They are sorted by their time inside collectives, and cut at the widest gap.
    """

    late: list[RankId]
    waiting: list[RankId]
    share: float
    """The fraction of the time that the other ranks waited for the late ones, without the longest slice."""
    with_longest: float
    """The same with the longest slice, which may hold a take's pause."""
    steady: bool
    collectives: int
    seconds: float

    def __str__(self) -> str:
        return (
            f"{_names(self.waiting)} waited {self.share:.0%} of the time for {_names(self.late)} "
            f"({self.collectives} collectives in {self.seconds:.0f} s)"
        )


def unknown(*evidence: str) -> Straggler:
    return Straggler("unknown", evidence=list(evidence[:_SHOWN]))


def find_straggler(communicators: Sequence[CommunicatorTimes], lanes: Sequence[LaneStats]) -> Straggler:
    """Return the slow rank or node, or else the slow link.

    Ranks are checked first, because a starved process also slows its connections, while a slow link keeps all
    ranks waiting alike.
    """
    communicators = [communicator for communicator in communicators if communicator.size > 1]
    timed = [communicator for communicator in communicators if communicator.timed]
    rank_verdict = _find_slow_ranks(timed)
    blames_rank_or_node = rank_verdict.node is not None
    if blames_rank_or_node:
        return rank_verdict
    if len(timed) < len(communicators):
        # Ranks that wait for a late one in an untimed communicator look equal in all others.
        why = "NCCL gives no true times for a communicator that has done an all-to-all, or sent to itself"
        rank_verdict = unknown(why, *(rank_verdict.evidence if timed else ()))
    return _find_slow_link(lanes, ranks_equal=rank_verdict.kind == "none") or rank_verdict


def _find_slow_ranks(communicators: Sequence[CommunicatorTimes]) -> Straggler:
    if not communicators:
        return unknown("no rank reports collectives: set NCCL_PROFILER_PLUGIN (docs/guides/fabric.md)")
    for communicator in communicators:
        if len(communicator.marks) != communicator.size:
            return unknown(
                f"{len(communicator.marks)} processes report for a communicator of {communicator.size} ranks"
            )
    splits = [split for split in map(_best_split, communicators) if split]
    everyone = {rank for communicator in communicators for rank in communicator.marks}
    if everyone != {rank for split in splits for rank in split.late + split.waiting}:
        return unknown(
            f"too few collectives: a result needs {SLICES} collectives, over at least {MIN_SECONDS} s"
        )
    uneven = sorted((split for split in splits if split.share >= _LATE), key=lambda split: -split.share)
    return _name_late_ranks(uneven, everyone) if uneven else _judge_even_splits(splits, everyone)


def _judge_even_splits(splits: Sequence[_RankSplit], everyone: set[RankId]) -> Straggler:
    """No communicator has late ranks. Say that none is slow only if all were compared, and long enough."""
    if _compared_with(min(everyone), splits) != everyone:
        return unknown(
            "too few collectives join all ranks; the ranks that could be compared are equally fast"
        )
    if any(split.with_longest >= _LATE for split in splits):
        return unknown(
            "there was one long wait: the job was paused, or made too few steps in the measured period"
        )
    largest_share = max(split.share for split in splits)
    why = f"the slowest ranks cost the others {largest_share:.0%} of the time; {_LATE:.0%} counts as slow"
    return Straggler("none", evidence=[why])


def _name_late_ranks(uneven: Sequence[_RankSplit], everyone: set[RankId]) -> Straggler:
    """Name a rank or a node only if it explains all waiting."""
    # A rank that waits in one communicator comes late to the next, through no fault of its own.
    late = {rank for split in uneven if split.steady for rank in split.late}
    late -= {rank for split in uneven for rank in split.waiting}
    nodes = {rank.node for rank in late}
    if not late:
        return unknown("no rank is steadily the last to reach the collectives", *map(str, uneven))
    # Several late ranks point to their node only if the job also has other nodes to compare it with.
    several_on_only_node = len(late) > 1 and nodes == {rank.node for rank in everyone}
    if len(nodes) > 1 or several_on_only_node:
        return unknown("several ranks are late", *map(str, uneven))

    evidence = [str(split) for split in uneven if late.intersection(split.late)][:_SHOWN]
    first = min(late)
    if len(late) > 1:
        return Straggler("node", first.node, evidence=evidence)
    # If other ranks on its node are not late, the node is not at fault.
    has_neighbours = any(rank.node == first.node for rank in everyone - late)
    return Straggler("rank" if has_neighbours else "node", first.node, first.number, evidence=evidence)


def _compared_with(rank: RankId, splits: Sequence[_RankSplit]) -> set[RankId]:
    """Return the ranks whose waiting times were compared with those of `rank`: those that share an NCCL
    communicator with it, directly or through other ranks.

    A job is reported as having no slow rank only if this covers all its ranks, because the ranks of a slow
    node look equally fast when compared only with each other.
    """
    compared = {rank}
    previous_count = 0
    while len(compared) > previous_count:
        previous_count = len(compared)
        for split in splits:
            ranks = split.late + split.waiting
            if not compared.isdisjoint(ranks):
                compared.update(ranks)
    return compared


def _best_split(communicator: CommunicatorTimes) -> _RankSplit | None:
    """Divide a communicator's ranks into late and waiting ones, judged over the whole observed time, or over
    its newer half if a rank became slow only then. None if there are too few samples.
    """
    common = sorted(set.intersection(*(set(marks) for marks in communicator.marks.values())))
    whole = _split(communicator, common)
    newer = _split(communicator, common[len(common) // 2 :])
    if whole and whole.steady:
        return whole
    return newer if newer and newer.steady else whole


def _split(communicator: CommunicatorTimes, numbers: Sequence[int]) -> _RankSplit | None:
    """Split the ranks by their marks at the collectives with these numbers; None if those span too little."""

    def seconds_between(start: int, end: int) -> float:
        return max(1e-6, median(marks[end].at - marks[start].at for marks in communicator.marks.values()))

    if len(numbers) <= SLICES:
        return None
    seconds = seconds_between(numbers[0], numbers[-1])
    if seconds < MIN_SECONDS:
        return None

    borders = [numbers[index * (len(numbers) - 1) // SLICES] for index in range(SLICES + 1)]
    slices = list(pairwise(borders))
    lengths = [seconds_between(start, end) for start, end in slices]
    inside = {
        rank: [marks[end].inside - marks[start].inside for start, end in slices]
        for rank, marks in communicator.marks.items()
    }

    # The longest slice may hold a snapshot's pause, which finds some ranks inside a collective and some not.
    longest = lengths.index(max(lengths))
    total = {rank: sum(times) - times[longest] for rank, times in inside.items()}
    late, waiting, gap = _cut_at_widest_gap(total)

    slice_shares = []
    for index, length in enumerate(lengths):
        waiting_inside = median(inside[rank][index] for rank in waiting)
        late_inside = max(inside[rank][index] for rank in late)
        slice_shares.append((waiting_inside - late_inside) / length)

    seconds_without_longest = sum(sorted(lengths)[:-1])
    totals_with_longest = sorted(sum(times) for times in inside.values())
    gap_with_longest = max(more - less for less, more in pairwise(totals_with_longest))
    return _RankSplit(
        late,
        waiting,
        share=gap / seconds_without_longest,
        with_longest=gap_with_longest / seconds,
        steady=_is_steady(slice_shares),
        collectives=numbers[-1] - numbers[0],
        seconds=seconds,
    )


def _cut_at_widest_gap(inside: Mapping[RankId, float]) -> tuple[list[RankId], list[RankId], float]:
    """Given each rank's seconds inside collectives, return the late ranks, the waiting ranks, and the gap."""
    order = sorted(inside, key=lambda rank: inside[rank])
    gap, cut = max((inside[order[index]] - inside[order[index - 1]], index) for index in range(1, len(order)))
    return order[:cut], order[cut:], gap


def _is_steady(slice_shares: Sequence[float]) -> bool:
    """Return whether the waiting shows in all slices but one, and stands out from its own noise."""
    second_lowest = sorted(slice_shares)[1]
    usual = median(slice_shares)
    noise = median(abs(share - usual) for share in slice_shares)
    return second_lowest >= _LATE / 2 and usual >= _STEADY_SIGNAL_TO_NOISE * noise


def _names(ranks: Sequence[RankId]) -> str:
    if len(ranks) > 3:
        return f"{len(ranks)} ranks"
    return ", ".join(f"rank {rank.number} on {rank.node}".removesuffix(" on -") for rank in sorted(ranks))


def _find_slow_link(lanes: Sequence[LaneStats], *, ranks_equal: bool) -> Straggler | None:
    by_link: dict[tuple[LinkEnd, LinkEnd], list[LaneStats]] = defaultdict(list)
    for lane in lanes:
        if lane.samples >= MIN_SECONDS and lane.source.node != lane.target.node:
            by_link[lane.source, lane.target].append(lane)
    # A link is as good as its best connection.
    links = [max(link_lanes, key=lambda lane: lane.rate) for link_lanes in by_link.values()]
    links.sort(key=lambda link: link.rate)
    if not links:
        return None

    # The links are sorted by rate, so the fastest between two nodes is the one that stays in this dict.
    fastest = {(link.source.node, link.target.node): link for link in links}
    typical = links[len(links) // 2]
    slow = []
    evidence = []
    for link in links:
        busy = max(lane.busy for lane in by_link[link.source, link.target])
        if busy < _BUSY:
            continue
        references = [fastest[link.source.node, link.target.node]]
        if ranks_equal:  # other nodes' links are a fair measure only if no process is starved
            references.append(typical)
        faster = [reference for reference in references if _is_slower(link, reference)]
        if faster:
            slow.append(link)
            evidence.append(f"{_rate_text(link)} and is busy {busy:.0%} of the time; {_rate_text(faster[0])}")
    if not slow:
        return None

    # If all slow links have exactly one NIC in common, that NIC is the slow end.
    shared_ends = set.intersection(*({link.source, link.target} for link in slow))
    if len(shared_ends) == 1:
        (end,) = shared_ends
        return Straggler("link", end.node, link=str(end), evidence=evidence[:_SHOWN])
    return Straggler("link", link=f"{slow[0].source} -> {slow[0].target}", evidence=evidence[:_SHOWN])


def _is_slower(link: LaneStats, other: LaneStats) -> bool:
    """Return whether `link` is much slower than `other`, both in bytes per second and in time per piece of
    data sent. Either alone misleads: small pieces lower the rate, and large ones take longer.
    """
    return link.rate * _SLOWER < other.rate and link.chunk_seconds > other.chunk_seconds * _SLOWER / 2


def _rate_text(link: LaneStats) -> str:
    return f"{link.source} -> {link.target} delivers {link.rate * 8e-6:,.1f} Mbit/s"
