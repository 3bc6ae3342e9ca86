"""How the coordinator's cost grows with hollow nodes, and what a claim costs a group's first tree."""

from __future__ import annotations

import os
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context

from benchmarks.hollow.nodes.takes import BARE_METADATA
from benchmarks.hollow.run import run
from benchmarks.hollow.scenario import Scenario
from benchmarks.report import Row
from benchmarks.scale.costs import Cost, measured
from cw_snapshot.coordinator.dataplane.dedup.groups import GROUP_SIZE
from cw_snapshot.coordinator.dataplane.dedup.member import GroupMember
from cw_snapshot.coordinator.protocol.node_requests import GroupRequest
from cw_snapshot.storage.format.chunk_ids import ID_BYTES

_CLAIM = 64
"""The chunks in one claim."""
_GROUP = GroupRequest(tuple(range(GROUP_SIZE)), "127.0.0.1", bytes(32))
_METADATA = BARE_METADATA
"""For scripts that bring agents of their own."""


def _claim(port: int, chunks: int) -> None:
    """Claim new chunks as each of a group's other trees."""
    for tree in _GROUP.trees[1:]:
        with closing(GroupMember(_GROUP, tree)) as member:
            member.connect(port)
            member.wait_until_connected()
            for _ in range(chunks // (GROUP_SIZE - 1) // _CLAIM):
                ids = os.urandom(_CLAIM * ID_BYTES)
                member.claim([ids[at : at + ID_BYTES] for at in range(0, len(ids), ID_BYTES)])
            assert not member.trouble, member.trouble


def _first_tree(chunks: int, others: ProcessPoolExecutor) -> Cost:
    with closing(GroupMember(_GROUP, 0)) as first, measured("a group's first tree", "claim", chunks) as cost:
        others.submit(_claim, first.port, chunks).result()
    return cost


def _operations(nodes: int) -> list[Cost]:
    """Return what the coordinator pays for each command. `benchmarks.hollow` tells more."""
    costs = []
    for step in run(Scenario(nodes, ("run", "ps", "take", "recover"))):
        assert not step.failure, step.failure
        cost = Cost(f"coordinator: {step.step}", "node", nodes)
        cost.cpu = step.cpu_seconds["coordinator"]
        cost.memory = step.peak_bytes["coordinator"]
        cost.requests = sum(step.totals("calls"))
        cost.transferred = sum(step.totals("bytes"))
        costs.append(cost)
    return costs


def measure(quick: bool) -> list[Cost | Row]:
    nodes = 4 if quick else 32
    claims = 10_000 if quick else 100_000
    with ProcessPoolExecutor(1, get_context("spawn")) as other:
        firsts = [_first_tree(count, other) for count in (claims, 10 * claims)]
    return [*_operations(nodes), *_operations(10 * nodes), *firsts]
