"""Counting the probes that arrive at one NIC: which were lost, and which were late. Pure.

A *flow* is a numbered series of probes from one socket. Its *epoch* changes when its sender restarts.

Nothing here needs the sender's clock to agree with ours. A probe is late if it took much longer than the
fastest ones from the same NIC within two seconds.

A full socket looks like loss. When a receiver's count of drops rises, it discards that batch and counts no
gap before each flow's next probe.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from cw_snapshot.coordinator.node.probing.prober import FULL_EVERY, TTL, ReceivedProbe
from cw_snapshot.coordinator.protocol.messages.probes import LATE_NANOSECONDS

COUNTS = ("expected", "lost", "lost_full", "timed", "late")
_BLOCK_NANOSECONDS = 2_000_000_000
_LEAST_SAMPLES = 8
_LINE_BLOCKS = 5
"""The line for clocks is fitted to so many blocks. Over longer times a clock's rate wanders."""

Sample = tuple[int, int]
"""When a probe arrived, and that time minus the sender's, in nanoseconds."""


class EnvelopeLine(NamedTuple):
    """The line below all samples that is highest in their middle. Its slope is the drift between
    two clocks.
    """

    time: int
    delay: int
    slope: float

    @classmethod
    def below(cls, hull: Sequence[Sample]) -> EnvelopeLine:
        """Return the line through that edge of a lower convex hull which spans the middle of its time."""
        first_time, _ = hull[0]
        last_time, _ = hull[-1]
        middle = (first_time + last_time) // 2
        right = next((index for index, (time, _) in enumerate(hull) if time > middle), 0)
        t0, d0 = hull[right - 1]
        t1, d1 = hull[right]
        slope = (d1 - d0) / (t1 - t0) if t1 != t0 else 0.0
        return cls(middle, d0 + round(slope * (middle - t0)), slope)

    def excess(self, time: int, delay: int) -> float:
        return delay - self.delay - self.slope * (time - self.time)


def lower_hull(samples: Iterable[Sample]) -> list[Sample]:
    """Return the lower convex hull of the samples, in the order of time (Andrew's monotone chain)."""
    hull: list[Sample] = []
    for time, delay in sorted(samples):
        while len(hull) > 1:
            (t0, d0), (t1, d1) = hull[-2:]
            # The last point stays if it lies below the line from its predecessor to the new point.
            if (d1 - d0) * (time - t0) < (delay - d0) * (t1 - t0):
                break
            hull.pop()
        hull.append((time, delay))
    return hull


@dataclass(slots=True)
class IncomingFlow:
    """What has arrived of one flow. The counts only grow."""

    peer: int
    epoch: int = 0
    highest: int = 0
    """The highest probe number so far; 0 while a gap before the next one would not be the network's fault."""
    received_at: int = 0
    hops: int = -1
    expected: int = 0
    lost: int = 0
    lost_full: int = 0
    """How many of the lost probes had the full size of the MTU."""
    timed: int = 0
    """How many probes were judged as either late or in time."""
    late: int = 0


@dataclass(slots=True)
class _PeerDelays:
    """The delays of the probes from one NIC. They are collected, and then judged, in blocks of time."""

    epoch: int
    block: list[tuple[int, int, IncomingFlow]] = field(default_factory=list)
    hulls: deque[list[Sample]] = field(default_factory=lambda: deque(maxlen=_LINE_BLOCKS))

    def add(self, time: int, delay: int, flow: IncomingFlow) -> None:
        self.block.append((time, delay, flow))
        block_start, _, _ = self.block[0]
        if time - block_start < _BLOCK_NANOSECONDS:
            return
        block = self.block
        self.block = []
        if len(block) >= _LEAST_SAMPLES and time - block_start < 2 * _BLOCK_NANOSECONDS:
            self.hulls.append(lower_hull((time, delay) for time, delay, _ in block))
            line = EnvelopeLine.below(self.hulls[-1])
            for time, delay, flow in block:
                flow.timed += 1
                flow.late += line.excess(time, delay) > LATE_NANOSECONDS
        else:
            self.hulls.clear()


class ArrivalCounter:
    """Counts for one NIC. `peers` has, for each flow that it receives, the number of the NIC that
    sends it.
    """

    def __init__(self, peers: Mapping[int, int]) -> None:
        self.flows = {flow: IncomingFlow(peer) for flow, peer in peers.items()}
        self._delays: dict[int, _PeerDelays] = {}

    def count(self, arrival: ReceivedProbe) -> None:
        flow = self.flows[arrival.flow]
        if arrival.epoch != flow.epoch:
            flow.epoch = arrival.epoch
            flow.highest = 0
        if arrival.number <= flow.highest:  # a duplicate, or overtaken and counted as lost
            return
        if not flow.highest:
            flow.highest = arrival.number - 1
            flow.received_at = 0
        lost = arrival.number - 1 - flow.highest
        if lost:
            flow.lost += lost
            # A probe has the full size if its number plus `shift` is a multiple of FULL_EVERY (prober.c).
            shift = arrival.flow // 2
            full_before_gap = (flow.highest + shift) // FULL_EVERY
            full_after_gap = (arrival.number - 1 + shift) // FULL_EVERY
            flow.lost_full += full_after_gap - full_before_gap
        elif flow.received_at and arrival.previous_sent:
            # Each probe says when its predecessor was sent, so it is the predecessor that is timed.
            delays = self._delays.get(flow.peer)
            if delays is None or delays.epoch != arrival.epoch:  # the sender may have another clock now
                delays = self._delays[flow.peer] = _PeerDelays(arrival.epoch)
            delays.add(flow.received_at, flow.received_at - arrival.previous_sent, flow)
        flow.expected += lost + 1
        flow.highest = arrival.number
        flow.received_at = arrival.received
        flow.hops = TTL - arrival.ttl

    def forget_numbers(self) -> None:
        """Count no gap before each flow's next probe: our own socket has dropped some."""
        for flow in self.flows.values():
            flow.highest = 0

    def lines(self) -> dict[int, EnvelopeLine]:
        """Return the line of the last seconds for each sending NIC."""
        return {
            peer: EnvelopeLine.below(lower_hull(sample for hull in delays.hulls for sample in hull))
            for peer, delays in self._delays.items()
            if delays.hulls
        }
