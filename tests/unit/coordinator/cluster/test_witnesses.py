"""Which nodes become witnesses, and when their deaths are warned of."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.coordinator.cluster.witness_choice import choose
from cw_snapshot.coordinator.config.cluster_file import SCHEMA, ClusterFile
from cw_snapshot.coordinator.diagnostics.witness_health import witness_warnings
from cw_snapshot.coordinator.schedulers.slurm_output import parse_topology
from tests.support.coordinator.witnesses import Witnesses


def nodes(count: int) -> dict[str, str]:
    return {f"n{number}": f"n{number}:7431" for number in range(1, count + 1)}


def test_witnesses_are_spread_over_names_networks_and_zones() -> None:
    assert choose(nodes(100), nodes(100)) == ["n1", "n51", "n26", "n76", "n13"]
    addresses = {f"n{n}": f"10.0.{min(n, 4)}.{n}:7431" for n in range(1, 101)}
    assert {"n1", "n2", "n3"} <= set(choose(addresses, addresses))
    zones = dict.fromkeys(nodes(100), "large") | {"n7": "a", "n8": "a", "n9": "b", "n10": "b"}
    chosen = choose(nodes(100), nodes(100), zones=lambda: zones)
    assert sorted(Counter(zones[node] for node in chosen).values()) == [1, 2, 2]


@given(
    st.integers(0, 12), st.sets(st.sampled_from(list(nodes(14)))), st.lists(st.sampled_from(list(nodes(14))))
)
def test_the_living_stay_and_the_dead_are_replaced(count: int, awake: set[str], present: list[str]) -> None:
    living = awake & nodes(count).keys()
    chosen = choose(nodes(count), awake, present)
    assert len(set(chosen)) == len(chosen) and set(chosen) <= nodes(count).keys()
    assert len(chosen) in ((3, 5) if count >= 3 else (count,))
    assert set(chosen) <= living or living <= set(chosen)
    assert len(living & set(chosen) & set(present)) == min(len(chosen), len(living & set(present)))
    assert len(living) < 3 or len(living & set(chosen)) > len(chosen) // 2 + 1, "one more may die"
    assert choose(nodes(count), awake, chosen) == chosen or not set(chosen) <= living


@pytest.mark.parametrize(
    ("dead", "said"), [(1, ""), (2, "one more dead witness ends"), (3, "is not renewed")]
)
def test_the_last_witnesses_are_warned_of(
    dead: int, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Witnesses(tmp_path, monkeypatch)
    job, _ = site.start("leased", on="n1 n2 n3 n4 n5")
    other, _ = site.start("other", on="n4 n5")
    jobs = [job, replace(job, id="plain", lease=0), replace(other, witnesses=["n4", "n5"])]
    site.dead = set(nodes(dead))
    found = witness_warnings(jobs, replace(site.cluster, witnesses=nodes(5)))
    assert len(found) == bool(said)
    for line in found:
        assert said in line and "job leased" in line and "Bring back the agent on n1 or n2" in line


def test_slurms_leaf_switches_and_blocks() -> None:
    shown = (
        "SwitchName=s0 Level=0 LinkSpeed=1 Nodes=n[1-4]\n"
        "SwitchName=top Level=1 LinkSpeed=1 Nodes=n[1-8] Switches=s[0-1]\n"
        "BlockName=b1 BlockIndex=0 Nodes=n[5-8] BlockSize=4\n"
    )
    assert parse_topology(shown) == {"s0": "n[1-4]", "b1": "n[5-8]"}


@given(
    st.lists(st.sampled_from(["SwitchName=", "Nodes=", "Level=", "=", " ", "\n"]) | st.text()).map("".join)
)
def test_any_topology_text(text: str) -> None:
    assert all(name and hosts for name, hosts in parse_topology(text).items())


@pytest.mark.parametrize(
    ("zones", "found", "warned"), [({"n1": "a"}, {"n1": "a"}, 0), ({"m1": "a"}, {}, 1), ({"n1": 1}, {}, 1)]
)
def test_zones_in_the_cluster_file(zones: object, found: dict[str, str], warned: int) -> None:
    document = {"schema": SCHEMA, "nodes": nodes(2), "authority": "a", "certificate": "c", "key": "k"}
    file = ClusterFile.parse(json.dumps({**document, "zones": zones}).encode(), Path("cluster.json"))
    assert (file.zones, len(file.warnings)) == (found, warned)
