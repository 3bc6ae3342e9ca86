"""The features of jobs that our own commands start (docs/reference/job-kinds.md)."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.engine import COMMAND
from tests.support.lab.cluster import Cluster
from tests.support.routes.table import Route
from tests.support.routes.trial import VARIABLES, RoutedJob, assert_it_has_its_features

pytestmark = [pytest.mark.root, pytest.mark.lab]
JOB = ("--job-id", "job", "--", sys.executable, "-S", "route.py")


class OnOneMachine(RoutedJob):
    route = Route.RUN

    def __init__(self, folder, engine, make_lab):
        super().__init__(folder, engine.repository)
        engine.environment |= {**VARIABLES, "CW_SNAPSHOT_MAX_PAUSE": "60s"}
        self.engine = engine
        self.nodes = ()

    def start(self):
        self.engine.ok("run", *self.nodes, *JOB, cwd=self.folder)

    def take(self):
        self.engine.ok("take", "job")

    def lose(self):
        self.engine.stop("job")

    def give_notice(self):
        if not self._succeeds("take", "job", "--stop"):
            self.engine.ok("stop", "job")

    def resume(self):
        return self._succeeds("resume-or-run", "--detach", *self.nodes, *JOB)

    def _succeeds(self, *words):
        done = self.engine.run(*words, cwd=self.folder)
        print(done.out, done.err)
        return done.code == 0

    def failures_survived(self):
        return self.engine.ok("cluster", "savings", "--json").json["failures_survived"]


class OnNodes(OnOneMachine):
    route = Route.NODES

    def __init__(self, folder, engine, make_lab):
        super().__init__(folder, engine, make_lab)
        self.cluster = Cluster(engine, make_lab(nodes=2, nics=1), ())
        self.nodes = ("--nodes", "n1")

    def lose(self):
        self.cluster.lab.kill("n1")

    def resume(self):
        if "n1" not in self.nodes:
            return super().resume()
        self.nodes = ("--nodes", "n2")
        return self._succeeds("recover", "job", "--spares", "n2")


class Supervised(OnNodes):
    route = Route.SUPERVISED

    def start(self):
        words = ("resume-or-run", *self.nodes, "--on-signal", "TERM", "--notice-period", "30s", *JOB)
        environment = self.engine.environment
        self.supervisor = self.engine.other_process([COMMAND, *words], env=environment, cwd=self.folder)

    def lose(self):
        self.supervisor.kill()
        self.cluster.kill()
        self.nodes = ("--nodes", "n2")

    def give_notice(self):
        self.supervisor.send_signal(signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            self.supervisor.wait(60 if self.repository.exists() else 3)
        self.lose()  # the notice period is over

    def resume(self):
        self.start()
        return True


@pytest.mark.every_case
@pytest.mark.parametrize("kind", [OnOneMachine, Supervised, pytest.param(OnNodes, marks=pytest.mark.slow)])
def test_features(engine, make_lab, kind, monkeypatch):
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "1G")  # for the agents
    with tempfile.TemporaryDirectory(dir="/var/tmp", ignore_cleanup_errors=True) as folder:
        try:
            assert_it_has_its_features(kind(Path(folder), engine, make_lab))
        finally:
            engine.run("stop", "job")
