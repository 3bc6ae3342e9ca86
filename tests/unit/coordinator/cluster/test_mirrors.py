"""Who holds whose versions, and what `ps` makes of the nodes' answers."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.cluster import mirrors
from cw_snapshot.coordinator.cluster.agents import NodeUnreachableError
from cw_snapshot.coordinator.cluster.mirror_states import judge_mirror
from cw_snapshot.coordinator.node.same_step.injection import with_hooks
from cw_snapshot.coordinator.protocol.messages.mirror import LABEL, parse_mirror_option
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.errors import UsageError
from cw_snapshot.same_step.plan import failure_domains, neighbours_of_all
from tests.support.coordinator.scripted_agents import preparing


@pytest.mark.parametrize("racks", ["aabbcc", "abcabc", "aaabbb", "aaaabb", "aab", ""])
def test_versions_and_journals_have_their_copies_on_the_same_other_node(racks):
    nodes = list("uvwxyz")
    zones = dict(zip(nodes, racks, strict=False))
    ranks = [node for node in nodes for _ in range(8)]
    domains = failure_domains(ranks, [zones.get(node, "") for node in ranks])
    journals = {(ranks[rank], ranks[to]) for rank, (to, _) in enumerate(neighbours_of_all(domains))}
    holders = mirrors.holders_of(nodes, zones)
    assert set(holders.items()) == journals
    assert all(node != holder for node, holder in holders.items())


def test_a_silent_node_refuses_a_start_but_no_running_job():
    client = preparing(MagicMock())
    client.ask.side_effect = NodeUnreachableError(node="a", address="a:1", why="timed out")
    cluster = MagicMock(zones={})
    cluster.connect.return_value.__enter__.return_value = {"a": client, "b": client}
    job = ClusterJob("job", 0, ["a", "b"], [], "", labels={LABEL: "2000000"})
    with pytest.raises(NodeUnreachableError):
        mirrors.set_up(job, cluster)
    assert "does not answer" in mirrors.try_to_set_up(job, cluster)[0]


def test_a_size_that_a_node_lacks_refuses_only_a_start_that_names_it():
    client = preparing(MagicMock())
    client.ask.return_value = {"port": 1, "key": "", "capacity": 1 << 30}
    cluster = MagicMock(zones={})
    cluster.connect.return_value.__enter__.return_value = {"a": client, "b": client}

    def job(size: str) -> ClusterJob:
        return ClusterJob("job", 0, ["a", "b"], [], "", labels={LABEL: str(parse_mirror_option(size))})

    with pytest.raises(UsageError, match="asks for 2048 MiB, and b has 1024 MiB"):
        mirrors.set_up(job("2G"), cluster, check_budget=True)
    assert mirrors.try_to_set_up(job("2G"), cluster) == []
    for size in ("1G", "auto"):
        mirrors.set_up(job(size), cluster, check_budget=True)


@pytest.mark.parametrize(
    ("nodes", "holders", "budget", "problem"),
    [
        ("abc", "bca", 10, ""),
        ("abc", "bca", 9, "--mirror 10M or more"),
        ("aaa", "aaa", 99, "all its trees are on a"),
        ("abc", "bda", 99, "it has left d"),
    ],
)
def test_the_verdict_names_the_cause(nodes, holders, budget, problem):
    costs = {"problem": "", "used_bytes": 0, "every": 2, "most_again": 3, "stall_s": 0.01}
    trees = [{**costs, "holder": to, "slot_bytes": (1 + tree) << 20} for tree, to in enumerate(holders)]
    state = judge_mirror(nodes, trees, budget << 20)
    assert problem in state.problem and bool(problem) == bool(state.problem)
    assert problem or state.summary().startswith("every 2 steps, at most 3 steps computed again")


@pytest.mark.parametrize("text", ["60", "0", "lots", "-1G", ""])
def test_a_budget_needs_a_size(text):
    with pytest.raises(UsageError, match="--mirror"):
        parse_mirror_option(text)


def test_only_the_label_turns_the_mirror_on():
    assert "CWSNAP_MIRROR" not in with_hooks({"CWSNAP_MIRROR": "1"}, {"same-step": "on"})
    assert with_hooks({}, {"same-step": "on", LABEL: "2000000"})["CWSNAP_MIRROR"] == "1"
