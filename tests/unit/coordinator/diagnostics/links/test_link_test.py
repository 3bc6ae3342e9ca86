"""The plan and the judgement of a link test."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import chain, permutations
from random import Random

import pytest

from cw_snapshot.coordinator.diagnostics.links.bandwidth import (
    LinkTestTooShortError,
    missing_nics,
    round_seconds,
)
from cw_snapshot.coordinator.diagnostics.links.faults import PathComparison, PathResult
from cw_snapshot.coordinator.diagnostics.links.rounds import NicUnderTest, max_rounds, networks_of, rounds
from cw_snapshot.snapshot.network.netns import matches_ifname


def rails(nodes: int, prefix: int = 24) -> list[NicUnderTest]:
    return [
        NicUnderTest(str(n), name, f"10.0.{k}.{n}/{prefix}")
        for n in range(1, nodes + 1)
        for k, name in enumerate("ab")
    ]


def named(nics: list[NicUnderTest], share: Callable[[str, str], float]) -> list[str]:
    networks, random = networks_of(nics), Random(1)  # noqa: S311
    paths = chain.from_iterable(rounds(networks))
    results = {path: PathResult(1e9 * random.uniform(0.7, 1) * share(*map(str, path))) for path in paths}
    return [" ".join([f.state, f.kind, *f.nics]) for f in PathComparison(networks, results, 2).faults()]


@pytest.mark.parametrize("prefix", [16, 24])
@pytest.mark.parametrize("nodes", [2, 3, 8, 9])
def test_every_path_once_in_disjoint_pairs(nodes: int, prefix: int) -> None:
    nics = rails(nodes, prefix)
    plan = list(rounds(networks_of(nics)))
    wanted = [
        (a, b) for a, b in permutations(nics, 2) if a.node != b.node and (prefix == 16 or a.name == b.name)
    ]
    assert sorted(chain(*plan)) == sorted(wanted)
    assert all(len(set(chain(*paths))) == 2 * len(paths) for paths in plan)
    assert len(plan) <= max_rounds(networks_of(nics))


LEAF = {"1:a", "2:a"}


@pytest.mark.parametrize(("share", "state"), [(0, "dead"), (0.1, "slow")])
@pytest.mark.parametrize(
    ("nodes", "is_bad", "expected"),
    [
        (6, lambda *_: False, []),
        (3, lambda *ends: "2:a" in ends, ["nic 2:a"]),
        (3, lambda sender, _: sender == "2:a", ["nic 2:a"]),
        (6, lambda _, receiver: receiver == "2:a", ["nic 2:a"]),
        (4, lambda *ends: LEAF & set(ends), ["nic 1:a", "nic 2:a"]),
        (2, lambda *ends: "2:a" in ends, ["pair 1:a 2:a"]),
        (3, lambda *ends: set(ends) == LEAF, ["pair 1:a 2:a"]),
        (6, lambda *ends: len(LEAF & set(ends)) == 1, ["switch 1:a 2:a"]),
        (6, lambda *ends: len(LEAF & set(ends)) == 1 or "6:a" in ends, ["switch 1:a 2:a", "nic 6:a"]),
        (3, lambda sender, _: "b" in sender, ["switch 1:b 2:b 3:b"]),
    ],
)
def test_what_is_named(
    nodes: int, is_bad: Callable[..., bool], expected: list[str], share: float, state: str
) -> None:
    found = named(rails(nodes), lambda *ends: share if is_bad(*ends) else 1)
    assert found == [f"{state} {one}" for one in expected]


@pytest.mark.parametrize("nodes", [4, 6, 8])
def test_half_of_the_only_network_is_slow(nodes: int) -> None:
    nics = rails(nodes)[::2]
    slow = [str(nic) for nic in nics[: nodes // 2]]
    found = named(nics, lambda *ends: 0.2 if set(slow) & set(ends) else 1)
    assert found == [f"slow nic {nic}" for nic in slow]


def test_a_network_that_is_built_slower_is_no_fault() -> None:
    nics = [replace(nic, speed=1000 if nic.name == "b" else 100_000) for nic in rails(3)]
    assert named(nics, lambda sender, _: 0.01 if "b" in sender else 1) == []


def test_a_nic_that_is_gone() -> None:
    assert [fault.nics for fault in missing_nics(networks_of(rails(3)[:-1]), "123")] == [["3:b"]]


def test_bridges_inside_the_nodes_are_no_network() -> None:
    assert not networks_of([NicUnderTest(node, "br0", "172.18.0.1/16") for node in "12"])


def test_choosing_nics() -> None:
    choices = ("eth,ib", "=eth1", "=eth10", "^eth", "^=eth1")
    assert [matches_ifname(choice, "eth10") for choice in choices] == [True, False, True, False, True]


def test_the_advised_time_suffices() -> None:
    with pytest.raises(LinkTestTooShortError) as refusal:
        round_seconds(254, 60)
    assert "--within 117s" in refusal.value.fix
    assert 254 * round_seconds(254, 117) < 117
