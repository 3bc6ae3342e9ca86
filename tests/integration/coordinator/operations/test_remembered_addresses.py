"""Addresses that a job learnt at its start lead to the same trees, whatever nodes it has been on since."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from cw_snapshot.coordinator.operations.migration.rerouting import Rerouting
from cw_snapshot.coordinator.operations.placement import OldTree, Placement, place
from cw_snapshot.coordinator.operations.remembered_addresses import (
    keep_remembered,
    return_to_first_nodes,
)
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.snapshot.network.addresses import AddressMap
from cw_snapshot.snapshot.network.translation.remembered import usable_targets

NODES = {f"n{n}": {"eth0": [f"10.0.0.{n}"], "docker0": ["172.17.0.1"]} for n in range(1, 9)}
JOB = ClusterJob("job", 0, ["n1", "n2"], [], "")


def address(node: str) -> str:
    return NODES[node]["eth0"][0]


def listener(port: int) -> dict[str, str]:
    return {"kind": "tcp", "state": "listening", "local": f"0.0.0.0:{port}", "remote": ""}


def connection(local: str, remote: str) -> dict[str, str]:
    return {"kind": "tcp", "state": "established", "local": local, "remote": remote}


def placed(job: ClusterJob, nodes: list[str], *more: list[dict[str, str]]) -> Placement:
    """Tree N listens on port 1000 + N, and has the sockets `more[N]`."""
    old = [
        OldTree(node, NODES[node], [listener(1000 + tree), *(more[tree] if more else ())])
        for tree, node in enumerate(job.nodes)
    ]
    known = {node: NODES[node] for node in nodes}
    found = place(old, nodes, known, job.former_addresses).after_migrations(job, old)
    return keep_remembered(found.with_first_addresses(job.first_addresses), old, job, known)


def restored(job: ClusterJob, nodes: list[str]) -> ClusterJob:
    found, first = placed(job, nodes), job.start_nodes
    job = replace(job, first_addresses=found.first_addresses)
    return replace(
        job, nodes=nodes, former_addresses=found.former, redirects=found.redirects, first_nodes=first
    )


def recovered(job: ClusterJob, spares: dict[str, str]) -> ClusterJob:
    nodes = [spares.get(node, node) for node in job.nodes]
    return restored(job, return_to_first_nodes(job.start_nodes, job.nodes, nodes))


def migrated(job: ClusterJob, source: str, destination: str) -> ClusterJob:
    move, moving = Rerouting(job, {source: destination}, NODES), job.nodes.index(source)
    for tree in move.redirects.displaced.values():
        move.redirects.keep_ports(tree, [f"0.0.0.0:{1000 + tree}"])
    after = move.job_after({moving: [listener(1000 + moving)]})
    return replace(after, first_nodes=job.start_nodes)


def reached(job: ClusterJob, node: str, port: int) -> str:
    """The address at which a new connection to a node's port arrives."""
    ports = {(a, p): to for _, a, p, to in job.redirects}
    return ports.get((address(node), port)) or job.former_addresses.get(address(node), address(node))


@pytest.mark.parametrize("seed", range(12))
def test_after_any_recoveries_every_port_of_a_first_address_reaches_its_tree(seed: int) -> None:
    chance, trees, spares = random.Random(seed), 2 + seed % 4, 1 + seed % 3  # noqa: S311
    cluster = list(NODES)[: trees + spares]
    job = replace(JOB, nodes=cluster[:trees])
    for _ in range(200):
        free = [node for node in cluster if node not in job.nodes]
        lost = chance.sample(job.nodes, chance.randint(1, min(trees, spares)))
        before, job = job, recovered(job, dict(zip(lost, chance.sample(free, len(lost)), strict=True)))
        assert len(set(job.nodes)) == trees and not set(job.nodes) & set(lost)
        assert sum(a != b for a, b in zip(before.nodes, job.nodes, strict=True)) <= 2 * len(lost)
        assert [reached(job, node, 9) for node in cluster[:trees]] == list(map(address, job.nodes))
        assert not job.redirects, "no port of the job's own nodes is taken from their other programs"
        assert not set(job.former_addresses) & set(map(address, job.nodes))
        assert len(job.former_addresses) <= spares


@pytest.mark.slow_cases("17", "23")
@pytest.mark.parametrize("seed", range(24))
def test_after_any_history_a_listener_is_reached_at_its_first_address(seed: int) -> None:
    chance, trees = random.Random(seed), 2 + seed % 3  # noqa: S311
    cluster = list(NODES)[: trees + 1 + seed % 2]
    job = replace(JOB, nodes=cluster[:trees])
    for _ in range(200):
        node, spare = chance.choice(job.nodes), chance.choice([n for n in cluster if n not in job.nodes])
        how = chance.choice(("recover", "restore", "migrate"))
        if how == "restore":
            job = restored(job, chance.sample(cluster, trees))
        else:
            job = recovered(job, {node: spare}) if how == "recover" else migrated(job, node, spare)
        found = [reached(job, first, 1000 + tree) for tree, first in enumerate(cluster[:trees])]
        assert found == list(map(address, job.nodes)), how
        assert len(job.redirects) <= len(cluster) * trees
        seen_at = [job.first_addresses.get(present, present) for present in map(address, job.nodes)]
        assert seen_at == list(map(address, cluster[:trees])), how
        assert len(job.first_addresses) <= len(cluster)


def test_trees_that_share_a_node_return_together() -> None:
    assert return_to_first_nodes(["a", "b", "c"], ["x", "x", "y"], ["x", "x", "b"]) == ["b", "b", "x"]
    assert return_to_first_nodes(["a", "b", "c"], ["x", "x", "y"], ["b", "b", "a"]) == ["a", "a", "b"]


def test_a_port_on_which_both_listen_is_redirected_and_not_recorded() -> None:
    found = placed(restored(JOB, ["n3", "n2"]), ["n3", "n1"], [listener(80)], [listener(80)])
    assert found.redirects == [["tcp", "10.0.0.1", 1000, "10.0.0.3"]]
    (note,) = found.notes
    assert "n1 (MASTER_ADDR)" in note and "only TCP port 80, 1000" in note
    targets = usable_targets(found.redirect_table)
    assert (targets["tcp 10.0.0.1 80"], targets["tcp 10.0.0.2 80"]) == ("10.0.0.3", "10.0.0.1")


def test_all_trees_of_a_shifted_node_keep_their_ports() -> None:
    found = placed(replace(JOB, nodes=["n1", "n2", "n2"]), ["n2", "n3", "n3"])
    assert found.redirects == [["tcp", "10.0.0.2", port, "10.0.0.3"] for port in (1001, 1002)]


def test_an_address_that_passes_to_another_tree_is_named() -> None:
    job = restored(JOB, ["n3", "n2"])
    assert placed(job, ["n3", "n4"]).notes == []
    (note,) = placed(job, ["n1", "n3"]).notes
    assert note.startswith("tree 0 ran on n3") and note.endswith("reach tree 1")


def test_the_first_tree_gets_its_address_back_and_the_other_keeps_its_ports() -> None:
    job = restored(restored(JOB, ["n3", "n1"]), ["n3", "n4"])
    assert [reached(job, "n1", port) for port in (9, 1000, 1001)] == ["10.0.0.3", "10.0.0.3", "10.0.0.4"]


def test_an_open_connection_to_a_redirected_port_gets_the_real_address() -> None:
    job = restored(JOB, ["n3", "n1"])
    ends = [connection("10.0.0.3:1000", "10.0.0.1:7")], [connection("10.0.0.1:7", "10.0.0.1:1000")]
    found = placed(job, ["n4", "n5"], *ends)
    table = AddressMap({}, found.peers, found.endpoints)
    assert [table.target_text(end) for end in ("10.0.0.1:1000", "10.0.0.1:7")] == [
        "10.0.0.4:1000",
        "10.0.0.5:7",
    ]


def test_a_job_that_an_older_release_has_restored() -> None:
    job = replace(restored(JOB, ["n3", "n2"]), first_nodes=[])
    for after in (recovered(job, {"n2": "n1"}), migrated(job, "n2", "n1")):
        assert reached(after, "n1", 1000) == "10.0.0.3"


def test_a_migration_that_cannot_learn_the_masters_ports_is_refused() -> None:
    move = Rerouting(restored(JOB, ["n3", "n2"]), {"n2": "n1"}, NODES)
    assert [one.severity for one in move.findings({1: []})] == [Severity.REFUSAL]
    move.redirects.keep_ports(0, ["0.0.0.0:1000"])
    (finding,) = move.findings({1: []})
    assert finding.severity is Severity.WARNING and "TCP port 1000" in str(finding)
