"""The features of a job in a wrapped pod (docs/reference/job-kinds.md)."""

from __future__ import annotations

import json
from contextlib import ExitStack

import pytest

from tests.support.kubernetes.cluster import NODES
from tests.support.kubernetes.deployment import name_of, on_node
from tests.support.kubernetes.disruptions import dead
from tests.support.kubernetes.pods import node_of
from tests.support.routes.table import Route
from tests.support.routes.trial import VARIABLES, RoutedJob, assert_it_has_its_features

pytestmark = [pytest.mark.slow, pytest.mark.root]


class InWrappedPod(RoutedJob):
    route = Route.WRAPPED

    def __init__(self, team, outages: ExitStack):
        super().__init__(team.data, team.site.repository)
        self.team = team
        self.outages = outages
        self.living = list(NODES)

    def start(self):
        template = self.team.template(script="cd /data && exec python3 route.py")
        variables = [{"name": name, "value": text} for name, text in VARIABLES.items()]
        template["spec"]["containers"][0]["env"] += variables
        self.team.submit("job", template, backoffLimit=6, podReplacementPolicy="Failed")

    def take(self):
        self.team.wait_for_codes("")  # its policy takes it at once

    def lose(self):
        (pod,) = self.team.pods("Running")
        self.living.remove(node_of(pod))
        prove = self.outages.enter_context(dead(self.team, node_of(pod)))
        prove()

    def give_notice(self):
        (pod,) = self.team.pods("Running")
        self.team.cluster.kubectl("cordon", *NODES)  # so that the next pod waits for `resume`
        self.team.kubectl("delete", "pod", name_of(pod), "--timeout=120s")

    def resume(self):
        self.team.cluster.kubectl("uncordon", *NODES)
        return True

    def failures_survived(self):
        savings = on_node(self.team.cluster, self.living[0], "cluster", "savings", "--json")
        recoveries = json.loads(savings)["recoveries"]
        return sum(recovery["job"].startswith(f"{self.team.name}.") for recovery in recoveries)


def test_features(caches, labelled) -> None:
    team = labelled("impatient")
    with ExitStack() as outages:
        assert_it_has_its_features(InWrappedPod(team, outages))
    assert "its own checkpoint" in team.events("StartedAnew")
