"""Joining the nodes' answers into one table of flows.

A flow is a series of probes from one NIC to another. Flows come in opposite pairs, whose ids differ only in
the lowest bit. A row of a node's answer has what the node has sent on one flow, and what it has received on
the opposite flow (see `ProbeReadAnswer`). So a flow counts only if both of its ends have answered.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.coordinator.protocol.messages.probes import ABSENT, MAX_HOPS, ProbeReadAnswer

Integers = NDArray[np.int64]
Flags = NDArray[np.bool_]


class ProbedNic(NamedTuple):
    node: str
    name: str
    address: str
    network: str
    carrier: bool = True

    def __str__(self) -> str:
        return f"{self.node}:{self.name}"


class DelayEnvelopes(NamedTuple):
    """For each direction of a pair of NICs, a straight line along the lowest delays over time.

    It has the value `delay` at `time`. The delays include the offset between the two nodes' clocks.
    """

    source: Integers
    target: Integers
    time: Integers
    """By the target's clock, in nanoseconds."""
    delay: Integers
    slope: NDArray[np.float64]


@dataclass(frozen=True)
class FlowReadings:
    """Columns with a row for each flow."""

    nics: list[ProbedNic]
    addresses: list[str]
    """The addresses of the routers that have answered traces."""
    ids: Integers
    source: Integers
    """A position in `nics`, as is `target`."""
    target: Integers
    routes: Integers
    """For each TTL a position in `addresses`, or -1."""
    hops: Integers
    """How many routers the flow passes; -1 if nothing has arrived."""
    moved: Flags
    """Whether its route has changed while it was read."""
    varying: Flags
    """Whether its probes have no fixed route."""
    assumed: Flags
    """Whether its first hop was only taken over from other flows of its NIC."""
    sent: Integers
    lost: Integers
    lost_small: Integers
    """Of the lost probes, those that are known to be smaller than the MTU."""
    timed: Integers
    """How many probes had timestamps, so that their delay is known."""
    late: Integers
    """Of those, how many took much longer than the lowest recent delay."""
    lines: DelayEnvelopes
    """Unlike the columns above, this has a row for each direction of a pair of NICs."""
    seconds: float
    """How far back the counts go."""


def join_readings(
    earlier: Mapping[str, ProbeReadAnswer], answers: Mapping[str, ProbeReadAnswer]
) -> FlowReadings:
    """Return the flows between the nodes that have answered.

    :param earlier: their answers to a question that ended before this one began. What was sent by then and
        has not arrived is lost. That tells a dead link from a stopped sender, without clocks.
    """
    nics = [(node, nic) for node, answer in answers.items() for nic in answer["nics"]]
    nic_numbers = np.array([nic["number"] for _, nic in nics], np.int64)

    def column(name: str, reading: Mapping[str, ProbeReadAnswer] = answers) -> Integers:
        return np.fromiter(chain.from_iterable(reading[node]["flows"][name] for node in answers), np.int64)

    ids = column("id")
    opposite = positions(ids, ids ^ 1)
    has_both_ends = opposite >= 0

    def at_sender(name: str, reading: Mapping[str, ProbeReadAnswer] = answers) -> Integers:
        return column(name, reading)[has_both_ends]

    def at_receiver(name: str) -> Integers:
        return column(name)[opposite[has_both_ends]]

    source = positions(nic_numbers, at_sender("nic"))
    target = positions(nic_numbers, at_sender("peer"))

    # Probes are numbered, and a receiver counts the gaps as lost. A dead link leaves no gap, so the probes
    # that were sent after the last arrival are added as `missing`. The numbers begin anew with each start of
    # the sender, which is called an epoch. A number from another epoch counts as 0.
    epoch = at_sender("epoch")
    sent_before = at_sender("sent", earlier) * (at_sender("epoch", earlier) == epoch)
    highest_arrived = at_receiver("highest") * (at_receiver("their_epoch") == epoch)
    # A receiver that is not steady has dropped packets in its own socket, which is not the network's fault.
    steady = np.array([nic["steady"] for _, nic in nics], np.bool_)
    missing = np.clip(sent_before - highest_arrived, 0, at_sender("recent")) * steady[target]

    addresses, routes = _routes(answers)
    lost = at_receiver("lost")
    return FlowReadings(
        nics=[
            ProbedNic(node, nic["name"], nic["address"], nic["network"], nic["carrier"]) for node, nic in nics
        ],
        addresses=addresses,
        ids=ids[has_both_ends],
        source=source,
        target=target,
        routes=routes[has_both_ends],
        hops=at_receiver("hops"),
        moved=at_sender("revision") != at_sender("revision", earlier),
        varying=at_sender("varying") > 0,
        assumed=at_sender("assumed") > 0,
        sent=at_receiver("expected") + missing,
        lost=lost + missing,
        lost_small=lost - at_receiver("lost_full"),
        timed=at_receiver("timed"),
        late=at_receiver("late"),
        lines=_lines(answers, nic_numbers),
        seconds=float(np.median([answer["seconds"] for answer in answers.values()] or [0])),
    )


def opposite_ages(answers: Mapping[str, ProbeReadAnswer]) -> dict[str, list[int]]:
    """Return for each node the `ages` of its next question: how long each flow to it has had its route."""
    ages: dict[int, int] = {}
    for answer in answers.values():
        ages.update(zip(answer["flows"]["id"], answer["flows"]["age"], strict=True))
    return {
        node: [ages.get(flow_id ^ 1, ABSENT) for flow_id in answer["flows"]["id"]]
        for node, answer in answers.items()
    }


def positions(keys: Integers, wanted: Integers) -> Integers:
    """Return where each wanted value is among `keys`, or -1."""
    if not len(keys):
        return np.full(len(wanted), -1, np.int64)
    order = keys.argsort()
    nearest = order[np.minimum(keys.searchsorted(wanted, sorter=order), len(keys) - 1)]
    return np.where(keys[nearest] == wanted, nearest, -1)


def _routes(answers: Mapping[str, ProbeReadAnswer]) -> tuple[list[str], Integers]:
    """Return all routers' addresses, and the routes as positions in that list instead of each node's own."""
    position_of: dict[str, int] = {}
    parts = [np.empty((0, MAX_HOPS), np.int64)]
    for answer in answers.values():
        for address in answer["addresses"]:
            position_of.setdefault(address, len(position_of))
        # The extra last element maps -1, a hop without an answer, to itself.
        numbers = np.array([*(position_of[address] for address in answer["addresses"]), -1])
        rows = [route + [-1] * (MAX_HOPS - len(route)) for route in answer["routes"]]
        parts.append(numbers[np.array(rows, np.int64).reshape(-1, MAX_HOPS)])
    return list(position_of), np.concatenate(parts)


def _lines(answers: Mapping[str, ProbeReadAnswer], nic_numbers: Integers) -> DelayEnvelopes:
    # A row is four integers and the slope. The integers are too large to share an array with a float.
    rows = list(chain.from_iterable(answer["lines"] for answer in answers.values()))
    source, target, time, delay = np.array([line[:4] for line in rows], np.int64).reshape(-1, 4).T
    source = positions(nic_numbers, source)
    target = positions(nic_numbers, target)
    has_source = source >= 0
    slopes = np.array([line[4] for line in rows], np.float64)
    return DelayEnvelopes(
        source[has_source], target[has_source], time[has_source], delay[has_source], slopes[has_source]
    )
