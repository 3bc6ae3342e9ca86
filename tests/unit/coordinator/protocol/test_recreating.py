"""The order in which communicators are recreated, and their roots."""

from __future__ import annotations

import itertools
import math
import random
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.coordinator.protocol.recreating import arguments_with_ids


def prepare_or_arm(statuses: list[dict]) -> tuple[str, list]:
    standing = [status | {"counts": {}, "busy": False} for status in statuses]
    reply = QuiesceSearch(timedelta(1), timedelta(1))({"n": {"statuses": standing}}, 0)["n"]
    return reply["step"], arguments_with_ids(reply)


def statuses_of(groups: list[list[int]], per_root: int = 128) -> list[dict]:
    """Each rank makes its communicators in the order of `groups`. Their ids are random, as hashes are."""
    chance = random.Random(1)  # noqa: S311
    statuses = [{"comms": [], "ranks_per_root": per_root} for _ in range(1 + max(map(max, groups)))]
    for group in groups:
        name = f"{chance.getrandbits(64):016x}"
        for rank, process in enumerate(group):
            fresh = f"{rank:04x}10".ljust(256, "0")
            statuses[process]["comms"].append({"id": name, "rank": rank, "size": len(group), "fresh": fresh})
    return statuses


def mesh(*sizes: int) -> list[list[int]]:
    groups = {"world": list(range(math.prod(sizes)))}
    for axis in range(len(sizes)):
        for rank, place in enumerate(itertools.product(*map(range, sizes))):
            groups.setdefault((axis, *place[:axis], *place[axis + 1 :]), []).append(rank)
    return list(groups.values())


def inits_in_a_row(statuses: list[dict]) -> int:
    """An init ends once it is the next of all its ranks."""
    step, arguments = prepare_or_arm(statuses)
    assert step == "arm"
    sizes = {comm["id"]: comm["size"] for status in statuses for comm in status["comms"]}
    orders = [list(order) for order in arguments]
    rounds = 0
    while sizes:
        waiting = {}
        for order in filter(None, orders):
            waiting.setdefault(order[0], []).append(order)
        ready = [name for name in waiting if len(waiting[name]) == sizes[name]]
        assert ready, "the ranks wait for each other"
        for name in ready:
            del sizes[name]
            for order in waiting[name]:
                order.pop(0)
        rounds += 1
    return rounds


@pytest.mark.parametrize("sizes", [(8, 16, 128), (8, 4, 32), (8, 8, 8), (2, 2, 2, 2)])
def test_a_mesh_needs_one_init_for_each_communicator_of_a_rank(sizes) -> None:
    assert inits_in_a_row(statuses_of(mesh(*sizes))) == len(sizes) + 1


@settings(derandomize=True, deadline=None, database=None)
@given(st.lists(st.lists(st.integers(0, 7), min_size=1, unique=True), min_size=1, max_size=12))
def test_no_groups_deadlock(groups) -> None:
    assert inits_in_a_row(statuses_of(groups)) <= len(groups)


@pytest.mark.parametrize(("ranks", "ids"), [(128, "000010".ljust(256, "0")), (257, "000010,008010,010010")])
def test_128_ranks_share_a_root(ranks, ids) -> None:
    _, arguments = prepare_or_arm(statuses_of([list(reversed(range(ranks)))]))
    assert {value for own in arguments for value in own.values()} == {ids}


def test_all_roots_prepare_unless_a_rank_is_too_old() -> None:
    statuses = statuses_of([[0, 1, 2]], per_root=2)
    del statuses[2]["comms"][0]["fresh"]
    assert prepare_or_arm(statuses) == ("prepare", [{"ranks_per_root": 2}] * 3)
    del statuses[1]["ranks_per_root"]
    assert prepare_or_arm(statuses)[0] == "arm"
    del statuses[0]["comms"][0]["fresh"]
    assert prepare_or_arm(statuses) == ("prepare", [{}] * 3)


def test_a_node_gets_each_id_once() -> None:
    statuses = [
        status | {"connects": True, "counts": {}, "busy": False} for status in statuses_of(mesh(2, 4))
    ]
    reports = {"n1": {"statuses": statuses[:4]}, "n2": {"statuses": statuses[4:]}}
    replies = QuiesceSearch(timedelta(1), timedelta(1))(reports, 0)
    arguments = [*arguments_with_ids(replies["n1"]), *arguments_with_ids(replies["n2"])]
    assert repr(arguments) == repr(prepare_or_arm(statuses)[1])  # with their order
    assert {value for own in replies["n1"]["values"] for value in own.values()} == {""}
