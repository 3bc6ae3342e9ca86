"""Snapshots that are cached tree by tree: what survives, and what the coordinator sends and receives."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches import inventory as cache_inventory
from cw_snapshot.coordinator.cluster.caches.snapshots import CachedSnapshots
from cw_snapshot.coordinator.dataplane.cache.shares import commit_keepers
from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.format.commit import Commit
from tests.support.coordinator.simulated import JOB, SimulatedNodes


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[SimulatedNodes]:
    """Two groups."""
    with closing(SimulatedNodes(tmp_path, 10)) as made:
        yield made


def listed(nodes: SimulatedNodes) -> list[Commit]:
    with patch.object(Cluster, "load", return_value=nodes):
        cached = CachedSnapshots(replace(nodes.settings, cluster=Path("unused")))
    return cached.recoverable(nodes.repository, ())


def without(nodes: SimulatedNodes, *dead: str) -> list[str]:
    return [node for node in nodes.nodes if node not in dead]


@pytest.mark.slow
def test_any_one_node_may_die_with_the_store(nodes: SimulatedNodes) -> None:
    nodes.take(durable=True)
    shutil.rmtree(nodes.cache("n0001").folder)  # it reuses packs that it must fetch again
    pending = nodes.take()
    assert [commit.snapshot for commit in listed(nodes)] == [pending.snapshot]
    pins = [nodes.cache(node).entries()[0].read_pin() for node in nodes.nodes]
    assert {pin["schema"] for pin in pins} == {"cw-snapshot/cache-pin/2"}
    shutil.rmtree(nodes.store)
    for tree, dead in enumerate(nodes.nodes):
        with nodes.sources(without(nodes, dead)) as found:
            assert [one.commit.snapshot for one in found.snapshots] == [pending.snapshot]
            assert nodes.restore(found, tree, "spare") == {"peers"}
            assert "cache" in nodes.restore(found, (tree + 1) % 10, nodes.nodes[(tree + 1) % 10])


def cache_by_index(nodes: SimulatedNodes) -> Commit:
    """Leave a snapshot that is not durable in the caches, in the form of releases before shares: each pack,
    index and manifest is on two nodes, and each node's pin names all of them and has the commit.
    """
    with nodes.taking() as (replication, pending, _):
        small = replication.pin_for(pending, has_commit=True).small
    store = nodes.repository.backend
    sizes = {
        stored.name: stored.size for kind in ("packs/", "index/", "manifests/") for stored in store.list(kind)
    }
    pin = {
        "job": JOB,
        "snapshot": pending.snapshot,
        "repository": str(nodes.store),
        "objects": sizes,
        "small": small,
    }
    checksum = layout.content_digest(json.dumps(pin, sort_keys=True).encode())
    for number, node in enumerate(nodes.nodes):
        shutil.rmtree(nodes.cache(node).folder)
        entry = nodes.cache(node).entry(JOB, "by-index")
        with entry.in_use():
            for position, name in enumerate(sizes):
                if (number - position) % len(nodes.nodes) < 2:
                    entry.put(name, store.get_range(name))
            entry.pin({"schema": "cw-snapshot/cache-pin/1", "pin": pin, "checksum": checksum})
    return pending


def test_a_snapshot_that_is_pinned_by_index_is_listed_and_restored(nodes: SimulatedNodes) -> None:
    pending = cache_by_index(nodes)
    assert listed(nodes) == [pending]
    shutil.rmtree(nodes.store)
    with nodes.sources(without(nodes, "n0003")) as found:
        assert [one.commit for one in found.snapshots] == [pending]
        assert all(nodes.restore(found, tree, "spare") == {"peers"} for tree in range(10))
    for node in ("n0003", "n0004"):
        for pack in nodes.cache(node).folder.glob("*/*/packs_*"):
            pack.unlink()
    assert not listed(nodes)


def test_the_next_take_replaces_a_snapshot_that_is_pinned_by_index(nodes: SimulatedNodes) -> None:
    earlier = cache_by_index(nodes)
    newer = nodes.take()
    assert newer.before == (earlier.snapshot,)
    assert listed(nodes) == [newer]
    assert all(len(nodes.cache(node).entries()) == 1 for node in nodes.nodes)


@pytest.mark.parametrize(("size", "source"), [(1000, "store"), (16_000, "peers")], ids=["own", "copy"])
def test_a_full_cache_costs_only_its_own_copies(nodes: SimulatedNodes, size: int, source: str) -> None:
    nodes.cache_sizes["n0003"] = size
    with nodes.taking() as (replication, pending, results):
        assert not replication.replicate(pending, results)
    assert "The cache is full" in replication.why_not and "n[0000-0002,0004-0009]" in replication.why_not
    assert nodes.repository.add_commit(pending)
    replication.committed()
    assert not nodes.cache("n0003").entries()
    with nodes.sources(nodes.nodes) as sources:
        for tree, node in enumerate(nodes.nodes):
            assert (source if node == "n0003" else "cache") in nodes.restore(sources, tree, node)


def test_an_older_snapshot_stays_cached_beside_a_part_of_a_newer_one(nodes: SimulatedNodes) -> None:
    older = nodes.take()
    nodes.cache_sizes["n0003"] = 1000
    with nodes.taking() as (replication, pending, results):
        assert not replication.replicate(pending, results)
    assert nodes.repository.add_commit(pending)
    replication.committed()
    shutil.rmtree(nodes.store)
    with nodes.sources(nodes.nodes) as sources:
        assert [offered.commit.snapshot for offered in sources.snapshots] == [older.snapshot]
        assert sources.outdated


@pytest.mark.parametrize("zones", ["aaaaabbbbb", "abcabcabca"])
def test_a_whole_zone_may_die_with_the_store(nodes: SimulatedNodes, zones: str) -> None:
    nodes.zones = dict(zip(nodes.nodes, zones, strict=True))
    nodes.take()
    shutil.rmtree(nodes.store)
    for dead in set(zones):
        with nodes.sources([node for node, zone in nodes.zones.items() if zone != dead]) as sources:
            assert all(nodes.restore(sources, tree, "spare") == {"peers"} for tree in range(10))


def test_slow_agents_are_waited_for_if_the_store_is_away(nodes: SimulatedNodes) -> None:
    def slowly(cluster, questions, limit):
        late = dict.fromkeys(questions, UsageError(what="no answer in time"))
        return late if limit <= cache_inventory.SHORT_TIMEOUT else ask(cluster, questions, limit)

    pending, ask = nodes.take(durable=True), cache_inventory.ask_caches
    shutil.rmtree(nodes.store)
    with patch.object(cache_inventory, "ask_caches", slowly), nodes.sources(nodes.nodes) as found:
        assert [one.commit.snapshot for one in found.snapshots] == [pending.snapshot]


@pytest.mark.slow
def test_a_share_that_two_dead_nodes_held_counts_only_if_the_store_has_it(nodes: SimulatedNodes) -> None:
    pending, alive = nodes.take(), without(nodes, "n0001", "n0002")
    with nodes.sources(alive) as found:
        assert "store" in nodes.restore(found, 1, "spare")
        assert nodes.restore(found, 9, "n0009") <= {"cache", "peers"}
    nodes.repository.backend.delete(f"manifests/{pending.nodes[1].digest}")
    with nodes.sources(alive) as found:
        assert not found.snapshots and "no living node has 1 of its 10 trees" in found.notes[0]


def test_a_snapshot_is_not_offered_without_its_commit_or_one_of_its_packs(nodes: SimulatedNodes) -> None:
    nodes.take()
    with nodes.sources(without(nodes, *commit_keepers(nodes.nodes))) as found:
        assert not found.snapshots and "no living node has its commit" in found.notes[0]
    for node in ("n0004", "n0005"):
        assert listed(nodes)
        for pack in nodes.cache(node).folder.glob("*/*/packs_*"):
            pack.unlink()
    assert not listed(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("most", [24, pytest.param(80, marks=pytest.mark.slow)])
def test_a_nodes_messages_grow_neither_with_the_nodes_nor_with_its_packs(tmp_path: Path, most: int) -> None:
    def bytes_a_node(count: int, packs: int) -> list[float]:
        def counted() -> float:
            total = nodes.message_bytes.total()
            nodes.message_bytes.clear()
            return total / count

        with closing(SimulatedNodes(tmp_path / f"{count:02}-{packs:02}", count, packs)) as nodes:
            nodes.take()
            take = counted()
            assert listed(nodes)
            listing = counted()
            with nodes.sources(nodes.nodes) as found:
                for tree, node in enumerate(nodes.nodes):
                    nodes.restore(found, tree, node)
            return [take, listing, counted()]

    few = bytes_a_node(8, 1)
    for many in (bytes_a_node(most, 1), bytes_a_node(8, 10)):
        assert all(more <= 1.1 * less for less, more in zip(few, many, strict=True)), (few, many)
