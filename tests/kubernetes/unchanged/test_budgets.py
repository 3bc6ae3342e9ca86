"""The fleet's budget of bandwidth, its off switch, and a namespace that is only observed."""

from __future__ import annotations

import json

import pytest

from tests.support.kubernetes.cluster import NODES, until
from tests.support.kubernetes.deployment import on_node
from tests.support.kubernetes.disruptions import evict, start, stepping
from tests.support.kubernetes.protected import POLICY

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1200)]


def budgets(site):
    return json.loads(site.status("--json"))["budgets"] or {}


def test_the_leader_grants_the_takes_of_pods_and_reports_their_needs(site, labelled) -> None:
    site.install(policy=f"{POLICY}bandwidth: 1G\nstorage_budget: 1T\n")
    try:
        until("the runners have the policy", lambda: budgets(site).get("storage"), 240)
        team = labelled("often")
        start(team, "job")
        team.wait_for_codes("")
        until("its need is reported", lambda: budgets(site)["needed_bandwidth"], 120)
        assert "policy/grants.json" in site.cluster.kubectl(
            "get", "-n", "cw-snapshot-store", "cm", "-o", "json"
        )
    finally:
        site.install()


def test_with_protection_off_an_evicted_job_starts_from_the_top_and_waits_for_nothing(site, labelled) -> None:
    team = labelled("eager")
    (first,) = start(team, "job", 1)
    team.wait_for_codes("")
    on_node(site.cluster, NODES[0], "cluster", "protection", "off")
    try:
        team.wait_for_codes("switched-off")
        evict(team, first)
        stepping(team, 1, [first])
        assert "has turned protection off" in team.events("StartedAnew")
        assert not team.events("Restored")
    finally:
        on_node(site.cluster, NODES[0], "cluster", "protection", "on")
    later = labelled("eager")
    start(later, "job", 1)
    later.wait_for_codes("")


def test_an_observed_namespace_is_reported_and_not_touched(site, labelled) -> None:
    team = labelled()
    site.cluster.kubectl("label", "--overwrite", "namespace", team.name, "cw-snapshot/protect=observe")
    team.submit("job", team.template(script="while :; do sleep 1; done"))
    team.submit("job", team.template(script="while :; do sleep 1; done"), name="once", backoffLimit=0)
    team.wait_for_codes("observed", "no-retries")
    pods = site.cluster.pods(team.name)
    assert "cw-standby" not in json.dumps(pods)
    until("its needs are reported", lambda: budgets(site).get("needs"), 120)
    assert "1 of 2 running jobs would be protected" in site.status()

    # Its shell ignores SIGTERM, so the pod stays for its grace period.
    evict(team, next(pod for pod in pods if pod["metadata"]["name"].startswith("llama")))
    until("the eviction is counted", lambda: budgets(site)["interruptions"]["jobs"] == 1, 120)
