"""What a move does to a job's addresses."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.coordinator.operations.migration.rerouting import Rerouting
from cw_snapshot.coordinator.operations.placement import OldTree, place
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.snapshot.network.translation import former_changes
from tests.support.coordinator.rerouting import JOB, NODES, tcp


def moved(*moves: tuple[str, str]) -> ClusterJob:
    job = JOB
    for old, new in moves:
        job = Rerouting(job, {old: new}, NODES).job_after({job.nodes.index(old): [tcp(":::80")]})
    return job


def test_a_listener_is_followed_until_it_is_home() -> None:
    away = ("n2", "n3"), ("n3", "n5")
    expected = [["tcp", f"10.0.0.{n}", port, "10.0.0.5"] for port in (80, 0) for n in (2, 3)]
    assert moved(*away).redirects == expected
    assert not moved(*away).former_addresses, "the source stays reachable"
    may_have_learnt = [["tcp", f"10.0.0.{n}", 0, "10.0.0.2"] for n in (3, 5)]
    in_open_sockets = {f"10.0.0.{n}": "10.0.0.2" for n in (3, 5)}
    at_home = replace(JOB, redirects=may_have_learnt, first_addresses=in_open_sockets)
    assert moved(*away, ("n5", "n2")) == at_home


def test_other_ports_of_a_first_node_lead_to_its_tree_while_no_other_runs_there() -> None:
    def other_ports(job):
        return {address: to for _, address, port, to in job.redirects if not port}

    job = replace(moved(("n2", "n3"), ("n1", "n2")), first_nodes=JOB.nodes)
    assert other_ports(job) == {"10.0.0.1": "10.0.0.2"}
    job = Rerouting(job, {"n2": "n5"}, NODES).job_after({0: []})
    assert other_ports(job) == {"10.0.0.1": "10.0.0.5", "10.0.0.2": "10.0.0.3"}


def test_a_closed_listeners_port_is_left_to_the_tree_that_arrives_there() -> None:
    ports = [80, 40001, 40003]
    job = Rerouting(JOB, {"n2": "n3"}, NODES).job_after({1: [tcp(f":::{port}") for port in ports]})
    onto_n2 = Rerouting(job, {"n1": "n2"}, NODES)
    assert onto_n2.redirects.known_at_destinations == {1}
    onto_n2.redirects.keep_ports(1, [":::40003"])
    kept = [port for _, address, port, _ in onto_n2.job_after({0: []}).redirects if address == "10.0.0.2"]
    assert kept == [80, 40003]


def test_a_port_means_the_first_tree_that_had_it_even_after_a_restore() -> None:
    job = moved(("n2", "n3"), ("n4", "n2"))
    old = [OldTree(node, NODES[node], []) for node in job.nodes]
    leads = place(old, ["n5", "n6", "n7"], NODES).after_migrations(job).redirect_table
    assert (leads["tcp 10.0.0.2 80"], leads["tcp 10.0.0.4 80"]) == ("10.0.0.6", "10.0.0.7")


def test_a_tree_that_has_the_former_addresses_hears_only_of_their_changes() -> None:
    former = {f"10.1.0.{n}": "10.0.0.1" for n in range(99)} | {"10.2.0.2": "10.0.0.2", "10.0.0.3": "10.0.0.2"}
    move = Rerouting(replace(JOB, former_addresses=former), {"n2": "n3"}, NODES)
    routes = move.routes(0, {1: []}, has_former=True)
    assert routes["former"] is None
    assert routes["former_changes"] == {"10.2.0.2": "10.0.0.3", "10.0.0.3": None}
    assert former_changes.applied(former, routes["former_changes"]) == move.routes(0, {1: []})["former"]


def test_each_tree_hears_of_its_own_nodes_connections() -> None:
    move, sockets = Rerouting(JOB, {"n2": "n3"}, NODES), {1: [tcp("10.0.0.2:5", "10.0.0.1:80")]}
    found = [move.routes(tree, sockets)["connections"] for tree in range(3)]
    assert found == [[["tcp", "10.0.0.1", 80, "10.0.0.2", 5]], [], []]


@pytest.mark.parametrize(
    ("local", "remote", "codes"),
    [
        ("10.0.0.2:5", "10.0.0.1:9", []),
        ("10.0.0.2:5", "10.0.0.2:80", []),
        ("127.0.0.1:5", "127.0.0.1:80", []),
        ("10.0.0.2:5", "10.0.0.2:9", ["tcp-outside"]),
        ("127.0.0.1:5", "127.0.0.1:9", ["tcp-outside"]),
        ("10.0.0.2:5", "192.0.2.1:80", ["tcp-outside"]),
        ("fe80::2:5", "fe80::1:80", ["no-such-address"]),
    ],
)
def test_connections_that_cannot_move(local: str, remote: str, codes: list[str]) -> None:
    found = Rerouting(JOB, {"n2": "n3"}, NODES).findings({1: [tcp(":::80"), tcp(local, remote)]})
    assert [finding.code for finding in found] == codes


def test_a_former_node_gets_its_address_back() -> None:
    job = replace(JOB, former_addresses={"10.0.0.3": "10.0.0.1", "10.0.0.6": "10.0.0.2"})
    move = Rerouting(job, {"n2": "n3"}, NODES)
    assert move.job_after({1: []}).former_addresses == {"10.0.0.6": "10.0.0.3"}
    assert [finding.code for finding in move.findings({1: []})] == ["former-node"]


def test_the_paths_of_connections_between_nodes() -> None:
    remotes = ["10.0.0.1:80", "10.0.0.1:81", "10.0.0.4:80", "10.0.0.2:80", "192.0.2.1:80", ""]
    sockets = {1: [tcp("10.0.0.2:5000", remote) for remote in remotes]}
    paths = Rerouting(JOB, {"n2": "n3", "n4": "n5"}, NODES).peers(1, sockets)
    assert paths == [("10.0.0.3", 0, "10.0.0.1"), ("10.0.0.3", 2, "10.0.0.5")]


@pytest.mark.parametrize(
    ("reported", "resets_idle", "refused"),
    [
        ({"idle": True}, True, False),
        ({"idle": True}, False, True),
        ({"idle": False}, True, True),
        ({}, True, True),
    ],
)
def test_only_a_connection_that_is_known_to_be_idle_may_be_reset(reported, resets_idle, refused) -> None:
    move = Rerouting(JOB, {"n2": "n3"}, NODES)
    sockets = {1: [tcp("10.0.0.2:5", "192.0.2.1:80") | reported]}
    (finding,) = move.findings(sockets, resets_idle=resets_idle)
    assert (finding.severity is Severity.REFUSAL) == refused
    assert bool(move.refuse_lost(sockets, [], resets_idle=resets_idle)) == refused
