"""Estimates the one-way delays between NICs, although their nodes' clocks differ. No clock is set.

A probe's measured delay is its arrival time by the receiver's clock, minus its sending time by the sender's.
So it includes the offset between those clocks. For each direction of a pair of NICs, the receiver fits a
straight "line" along the lowest delays over time. Its slope is the drift between the two clocks.

`DelayEnvelopes` has a row for each line: the `source` and `target` NIC, the `delay` at one `time` of the
target's clock, and the `slope`. Times are in nanoseconds.

Half the difference of a pair's two directions is the offset of their clocks, if both directions take equally
long. Least squares over all pairs makes the offsets around each loop add up to zero, so that a pair whose
directions differ stands out.

The error shown can't include an asymmetry that all of a node's paths share, which is at most half the round
trip.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.coordinator.diagnostics.fabric.readings import (
    DelayEnvelopes,
    Flags,
    FlowReadings,
    Integers,
    positions,
)
from cw_snapshot.coordinator.protocol.messages.probes import LATE_NANOSECONDS

_Floats = NDArray[np.float64]
_STALE_NANOSECONDS = 8e9
_ITERATIONS = 500


class PairDelays(NamedTuple):
    """The lines of those pairs of NICs that have one in each direction."""

    lines: DelayEnvelopes
    opposite: Integers
    """For each line, the row of the line in the other direction."""
    slow: Flags
    """Whether even the pair's fastest round trip took much longer than that of comparable pairs. The clocks'
    offset cancels out in a round trip.
    """


class OneWayDelays(NamedTuple):
    """For each line of the pairs, the lowest delay and its error, in nanoseconds."""

    delay: _Floats
    error: _Floats
    clocks: dict[str, int]
    """What each node's clock showed at one instant."""


def pair_lines(flows: FlowReadings) -> PairDelays:
    """Match each line with that of the opposite direction, and mark the slow pairs."""
    lines = flows.lines
    nic_count = len(flows.nics)
    # The line of a pair that has gone silent is old, and its clocks have drifted since.
    newest = np.zeros(nic_count, np.int64)
    np.maximum.at(newest, lines.target, lines.time)
    fresh = lines.time > newest[lines.target] - _STALE_NANOSECONDS

    # A key packs (source, target) into one integer, for looking it up.
    keys = lines.source * nic_count + lines.target
    reverse_keys = lines.target * nic_count + lines.source
    has_opposite = fresh & (positions(keys[fresh], reverse_keys) >= 0)
    lines = DelayEnvelopes._make(column[has_opposite] for column in lines)
    opposite = positions(keys[has_opposite], reverse_keys[has_opposite])
    # Add the way back, at the moment of sending. `time - delay` is that moment by the source's clock.
    round_trips = lines.delay + _delays_at(lines, opposite, lines.time - lines.delay)

    # Pairs are comparable if they are in the same network, and as many hops apart.
    _, network_of_nic = np.unique([nic.network for nic in flows.nics], return_inverse=True)
    flow_of_line = positions(flows.source * nic_count + flows.target, keys[has_opposite])
    groups = network_of_nic[lines.source] * 1000 + flows.hops[flow_of_line]
    slow = np.zeros(len(groups), np.bool_)
    for group in np.unique(groups):
        in_group = groups == group
        slow[in_group] = round_trips[in_group] > np.median(round_trips[in_group]) + LATE_NANOSECONDS
    return PairDelays(lines, opposite, slow | slow[opposite])


def one_way_delays(flows: FlowReadings, pairs: PairDelays) -> OneWayDelays:
    """Estimate the clocks from the pairs that are not slow: a standing queue looks like an offset.

    The error is how far the pair's nodes disagree with their other peers; for a node that has only slow
    pairs, half the round trip.
    """
    lines = pairs.lines
    rows = np.arange(len(pairs.opposite))
    nodes, node_of = np.unique([nic.node for nic in flows.nics], return_inverse=True)
    source = node_of[lines.source]
    target = node_of[lines.target]
    weights = np.where(pairs.slow, 1e-6, 1.0)

    # Start from each node's newest time. Those instants are seconds apart, so the first pass leaves an error
    # of the clocks' drift in that time, which the later passes remove.
    clocks = np.zeros(len(nodes), np.int64)
    np.maximum.at(clocks, target, lines.time)
    for _ in range(3):
        delay = _delays_at(lines, rows, clocks[target]) - (clocks[target] - clocks[source])
        residual = (delay - delay[pairs.opposite]) / 2
        clocks += np.rint(_least_squares(source, target, weights, residual, len(nodes))).astype(np.int64)
    delay = _delays_at(lines, rows, clocks[target]) - (clocks[target] - clocks[source])

    # After the correction, both directions of a pair should be equal. What is left gives the error.
    squares = ((delay - delay[pairs.opposite]) / 2) ** 2 * ~pairs.slow
    peer_counts = np.bincount(target, ~pairs.slow, len(nodes))
    variance = np.bincount(target, squares, len(nodes)) / np.maximum(peer_counts, 1)
    cross_checked = (peer_counts[source] > 1) & (peer_counts[target] > 1)
    error = np.where(
        cross_checked, np.sqrt(variance[source] + variance[target]), (delay + delay[pairs.opposite]) / 2
    )
    return OneWayDelays(delay, error, dict(zip(nodes.tolist(), clocks.tolist(), strict=True)))


def _delays_at(lines: DelayEnvelopes, rows: Integers, times: Integers) -> Integers:
    """Return the delays that these rows' lines give at these times.

    They are integers, since clocks that count from the boot differ by more than a float holds exactly.
    """
    return lines.delay[rows] + np.rint(lines.slope[rows] * (times - lines.time[rows])).astype(np.int64)


def _least_squares(
    source: Integers, target: Integers, weights: _Floats, differences: _Floats, count: int
) -> _Floats:
    """Return `count` offsets for which offsets[target] - offsets[source] is closest to `differences`.

    The method is conjugate gradients, with the diagonal as the preconditioner.
    """

    def sum_by_target(values: _Floats) -> _Floats:
        return np.bincount(target, weights * values, count).astype(np.float64)

    scale = np.maximum(sum_by_target(np.ones(len(target))), 1e-12)
    offsets = np.zeros(count)
    residual = sum_by_target(differences)
    direction = residual / scale
    residual_norm = float(residual @ (residual / scale))
    tolerance = max(residual_norm * 1e-20, 1e-9)
    for _ in range(_ITERATIONS):
        change = sum_by_target(direction[target] - direction[source])
        if residual_norm < tolerance:
            break
        curvature = float(direction @ change)
        if curvature <= 0:
            break
        offsets = offsets + residual_norm / curvature * direction
        residual = residual - residual_norm / curvature * change
        previous_norm = residual_norm
        residual_norm = float(residual @ (residual / scale))
        direction = residual / scale + residual_norm / previous_norm * direction
    return offsets
