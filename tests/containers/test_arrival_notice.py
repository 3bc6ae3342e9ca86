"""A migration's destination gets its notice before its standby has heard that the tree is its own."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest

from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry
from tests.lab.conftest import make_lab, undisturbed  # noqa: F401
from tests.support.containers.moves import MovingPods
from tests.support.engine import eventually
from tests.support.lab.cluster import EXCHANGE
from tests.support.lab.faulty import FAULTS
from tests.support.root.kill_table import stopped

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]


@pytest.fixture
def pods(engine, make_lab, podman):  # noqa: F811
    return MovingPods(engine, make_lab(nodes=3, nics=1), podman, EXCHANGE)


def migrate_with_notice(pods, source: str, new, phase: str) -> dict:
    """Migrate to n3, send SIGTERM to the container `new` before `phase`, and return the command's report."""
    words = ["migrate", "train", "--from", source, "--to", "n3", "--max-pause", "100s", "--json"]
    words += ["--state-dir", str(pods.state("n1"))]
    command = pods.engine.other_process(
        [sys.executable, str(FAULTS), "command", "hang", "before", phase, *words],
        env=pods.engine.environment,
        stdout=subprocess.PIPE,
    )
    eventually("it hangs", lambda: command.poll() is not None or stopped([command.pid]), 120)
    assert command.poll() is None, command.stdout.read()
    os.kill(new.pid, signal.SIGTERM)
    eventually("it has the signal", lambda: not StandbyRegistry(pods.state("n3")).waiting("train"))
    command.send_signal(signal.SIGCONT)
    return json.loads(command.communicate()[0])


@pytest.mark.parametrize(("tree", "waits_as"), [(0, 0), (1, 2)], ids=["rank-0", "spare"])
def test_before_the_commit_the_job_stays_and_after_it_is_saved(pods, undisturbed, tree, waits_as):  # noqa: F811
    boxes, source = [pods.rank("n1", 0), pods.rank("n2", 1)], f"n{tree + 1}"
    pods.wait_steps(3)
    new = pods.waiting("n3", pods.rank("n3", waits_as))
    assert "no longer waits" in json.dumps(migrate_with_notice(pods, source, new, "yield"))
    assert new.wait() == 128 + signal.SIGTERM, new.logs()
    pods.wait_steps(3)

    new = pods.waiting("n3", pods.rank("n3", waits_as))
    report = migrate_with_notice(pods, source, new, "switch")
    assert [new.wait(), boxes[1 - tree].wait(), boxes[tree].wait()] == [75, 75, 0], (report, new.logs())
    assert "code" not in report, report
    boxes = [pods.rank("n3" if tree == 0 else "n1", 0), pods.rank("n2", 1)]
    boxes[0].await_log("goes on from")
    assert pods.finish() == undisturbed
