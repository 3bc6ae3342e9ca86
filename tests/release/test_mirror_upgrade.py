"""A sharded job that the previous release has started keeps its mirror through an upgrade, and loses no step.

Its hook, also that in its snapshot, imports three modules from today's files. Its `cw-mirror` runs on.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.release.installation import Command, Installation
from tests.support.engine import Engine
from tests.support.lab.cluster import Cluster
from tests.support.lab.mirror import SHARDED, await_new_versions, mirror_processes, undisturbed_sharded
from tests.support.release.upgrade import restart_agent

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]


def test_a_death_after_the_upgrade_costs_no_step(engine: Engine, lasting: Path, previous: Path) -> None:
    installation = Installation(lasting, previous)
    released = Command(installation.python, engine)
    released.new_repository()
    with released.lab(nodes=3) as lab:
        job = Cluster(engine, lab, SHARDED)
        training = (sys.executable, "-u", *SHARDED, "--out", job.out, "--slow-while", job.slow)
        options = ("--job-id", "train", "--nodes", "n1,n2", "--nproc-per-node", "1", "--mirror", "64M")
        released("run", *options, "--", *training)
        job.wait_steps(10)
        released("take", "train", "--max-pause", "60s")
        job.wait_steps(5)
        released_mirror = mirror_processes(lab, "n1")

        installation.upgrade()
        for node in ("n1", "n2", "n3"):
            restart_agent(lab, node)
        await_new_versions(job, "n2", "n1")

        # The agent replaces this process by today's, which then exchanges versions with the released one.
        (replaced,) = mirror_processes(lab, "n2")
        os.kill(replaced, signal.SIGKILL)
        job.wait_steps(2)
        await_new_versions(job, "n2", "n1")
        assert mirror_processes(lab, "n1") == released_mirror != []

        lab.kill("n2")
        replay = engine.ok("recover", "train", "--proof-timeout", "100s", "--json").json["same_step"]
        assert replay["steps_lost"] == 0, replay
        await_new_versions(job, "n3", "n1")
        losses = job.finish()
    assert losses == undisturbed_sharded(engine, sys.executable)
