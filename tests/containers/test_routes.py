"""The features of a job that cw-standby starts (docs/reference/job-kinds.md)."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

import pytest

from tests.lab.conftest import make_lab  # noqa: F401
from tests.support.containers.lost_nodes import Ranks
from tests.support.engine import eventually
from tests.support.routes.table import Route
from tests.support.routes.trial import VARIABLES, RoutedJob, assert_it_has_its_features

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]


class InContainer(RoutedJob):
    route = Route.STANDBY

    def __init__(self, ranks: Ranks):
        super().__init__(ranks.out, ranks.engine.repository)
        self.ranks = ranks
        self.node = "n1"

    def start(self):
        ranks = self.ranks
        command = ["sh", "-c", "cd /out && exec python3 route.py"]
        how = {"volumes": [f"{self.folder}:/out"], "network": ranks.network()[0], "env": VARIABLES}
        notice = ("--on-signal", "TERM", "--grace", "30s")
        self.box = ranks.agents[self.node].run(ranks.podman, "job", command, *notice, **how)

    def take(self):
        self.ranks.engine.ok("take", "job", *self.ranks.on_node(self.node))

    def lose(self):
        self.ranks.power_off("n1", self.box)
        self.node = "n2"

    def give_notice(self):
        os.kill(self.box.pid, signal.SIGTERM)
        with suppress(AssertionError):
            eventually(
                "it has ended", lambda: not self.box.running(), 60 if self.repository.exists() else 3, 0.3
            )
        self.box.remove()  # the notice period is over

    def resume(self):
        self.start()
        return True

    def failures_survived(self):
        savings = self.ranks.engine.ok("cluster", "savings", "--json", *self.ranks.on_node(self.node))
        return savings.json["failures_survived"]


def test_features(engine, make_lab, podman):  # noqa: F811
    engine.environment["CW_SNAPSHOT_CACHE_SIZE"] = "1G"
    assert_it_has_its_features(InContainer(Ranks(engine, make_lab(nodes=2, nics=1), podman)))
