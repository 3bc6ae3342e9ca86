"""The choice of a NIC for UP, on networks in which some paths are dead."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

import pytest

from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch

NICS = ("eth0", "eth1", "eth2")
Facts = dict[str, Any]


def cut() -> QuiesceSearch:
    return QuiesceSearch(timedelta(seconds=2), timedelta(seconds=60))


def node(name: str, comms: str = "A", nics: tuple[str, ...] = NICS) -> Facts:
    listeners = {nic: [f"{name}/{nic or 'eth0'}", 1] for nic in ("", *nics)}
    site = {"comms": list(comms), "address": f"{name}/eth0", "listeners": listeners, "token": name}
    return {"sites": [site]}


def choose(
    first: Mapping[str, Facts], dead: Callable[[str, str, str], bool]
) -> tuple[Mapping[str, Facts], int]:
    """The last replies, and the most connections that a node has tried."""
    chair, tried = QuiesceRounds(cut()), dict.fromkeys(first, 0)
    told = chair(first, 0)
    while any(reply["step"] == "probe" for reply in told.values()):
        reports = dict(first)
        for member, reply in told.items():
            if reply["step"] == "probe":
                [targets] = reply["values"]
                tried[member] += len(targets)
                good = [nic for nic, (to, _, _) in targets.items() if not dead(member, *to.split("/"))]
                reports[member] = {"reached": [good]}
        told = chair(reports, 0)
    return told, max(tried.values())


def without(*cables: str) -> Callable[[str, str, str], bool]:
    return lambda one, other, nic: one != other and bool({f"{one}/{nic}", f"{other}/{nic}"} & set(cables))


@pytest.mark.parametrize(
    ("dead", "nic", "most"),
    [
        (without(), "", 1),
        (without("n7/eth2"), "", 1),
        (without("n7/eth0"), "eth1", 4),
        (without("n7/eth0", "n2000/eth1"), "eth2", 4),
        (lambda one, other, nic: nic == "eth0" and len(one) != len(other), "eth1", 4),  # a switch
    ],
)
def test_all_get_the_first_nic_that_connects_all(dead: Any, nic: str, most: int) -> None:
    told, tried = choose({f"n{i}": node(f"n{i}") for i in range(2048)}, dead)
    assert {(reply["step"], *reply["values"]) for reply in told.values()} == {("bind", nic)}
    assert (tried, sum(bool(reply.get("avoided")) for reply in told.values())) == (most, bool(nic))


@pytest.mark.parametrize(
    ("second", "cables", "word"),
    [
        (node("n2"), ("n1/eth0", "n2/eth1", "n1/eth2"), "n1 does not reach n2 at n2/eth2 (eth2)"),
        (node("n2", nics=("ens5",)), ("n1/eth0",), "no other NIC"),
    ],
)
def test_otherwise_all_refuse(second: Facts, cables: tuple[str, ...], word: str) -> None:
    told, _ = choose({"n1": node("n1"), "n2": second}, without(*cables))
    assert {reply["step"] for reply in told.values()} == {"refuse"}
    assert "n2 does not reach n1 at n1/eth0" in told["n1"]["why"] and word in str(told["n1"]["why"])


def test_only_nodes_that_share_communicators_need_each_other() -> None:
    comms = {"n1": "A", "n2": "B", "n3": "AB", "n4": "C"}
    told, _ = choose({name: node(name, own) for name, own in comms.items()}, without("n2/eth0", "n4/eth1"))
    assert [reply["values"] for reply in told.values()] == [["eth1"]] * 3 + [[""]]
