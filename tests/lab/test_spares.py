"""Two jobs lose a node at the same moment, and the cluster has one spare."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from cw_snapshot.lab import namespaces
from tests.lab.conftest import machines_of
from tests.support.lab.cluster import Cluster
from tests.support.lab.recover import PATIENT
from tests.support.prefork import forked

pytestmark = [pytest.mark.lab, pytest.mark.root]


def tree_pids(cluster: Cluster, node: str) -> list[int]:
    found = namespaces.processes([cluster.lab.node(node).namespace])
    return [pid for pid, name in found.items() if name == "cw-init"]


@pytest.mark.quick("spares")
def test_on_one_machine(engine, make_lab):
    one_recovers_and_the_other_is_untouched(engine, make_lab, 1, etcd=False)


@pytest.mark.slow
def test_on_two_machines_with_etcd(engine, make_lab):
    rounds = 20
    one_recovers_and_the_other_is_untouched(engine, make_lab, rounds, etcd=True)


def one_recovers_and_the_other_is_untouched(engine, make_lab, rounds: int, *, etcd: bool) -> None:
    cluster = Cluster(engine, make_lab(nodes=5, nics=1, etcd=etcd), ())
    nodes, spare = {"one": ["n1", "n2"], "two": ["n3", "n4"]}, "n5"
    for job, own in nodes.items():
        engine.ok("run", "--job-id", job, "--nodes", ",".join(own), "--", "sleep", "infinity")
        engine.ok("take", job, *PATIENT)
    with machines_of(cluster, 2) as (first, second):
        engines = {"one": first.engine, "two": (second if etcd else first).engine}
        for _ in range(rounds):
            survivors = {job: tree_pids(cluster, own[0]) for job, own in nodes.items()}
            for own in nodes.values():
                cluster.lab.kill(own[1])
            commands = {
                job: own.other_process(
                    forked([sys.executable, "-m", "cw_snapshot.cli", "recover", job, "--json"]),
                    env=own.environment,
                    stdout=subprocess.PIPE,
                )
                for job, own in engines.items()
            }
            reports = {job: json.loads(command.communicate()[0]) for job, command in commands.items()}
            winner, loser = sorted(reports, key=lambda job: not reports[job].get("recovered"))
            assert (reports[winner].get("recovered"), reports[loser].get("code")) == (True, "no-spares"), (
                reports
            )
            assert spare in " ".join(reports[loser]["evidence"])
            assert len(tree_pids(cluster, spare)) == 1
            assert tree_pids(cluster, nodes[loser][0]) == survivors[loser] != []

            repaired, spare = nodes[winner][1], nodes[loser][1]
            cluster.lab.revive(repaired)
            reports[loser] = engines[loser].ok("recover", loser, "--json").json
            cluster.lab.revive(spare)
            nodes = {job: [tree["to"] for tree in report["trees"]] for job, report in reports.items()}
            assert repaired in nodes[loser] and len({*nodes["one"], *nodes["two"], spare}) == 5
