"""A job behind cw-standby learns in its container's log that it can't be taken."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support import job_checks
from tests.support.containers.standbys import Agent
from tests.support.engine import eventually
from tests.support.job_checks import OFTEN, TOGGLING, TRACED, WITHDRAWN, processes, toggle

pytestmark = pytest.mark.root

COMMAND = ["python3", *TOGGLING[1:]]
NOTICE = ("--on-signal", "TERM", "--grace", "100s")


def test_it_is_told_without_an_agent(engine, podman, tmp_path):
    agent = Agent(engine)
    box = agent.run(podman, "odd", COMMAND, env=OFTEN, user=1000)
    eventually("it is watched", lambda: "ready" in box.logs() and processes("watcher", tmp_path), pause=0.2)
    agent.kill()
    toggle(engine.root("odd"))
    eventually("it is logged", lambda: f"job odd {TRACED}" in box.logs(), pause=0.5)
    engine.stop("odd")
    job_checks.assert_none_left(tmp_path)


@pytest.mark.slow
def test_after_a_restore_and_a_new_agent(engine, podman, tmp_path):
    agent = Agent(engine)
    first = agent.run(podman, "odd", COMMAND, *NOTICE, env=OFTEN)
    eventually("it is ready", lambda: "ready" in first.logs(), pause=0.2)
    job_checks.wait_for_checks(2, tmp_path)
    assert (first.stop(), "cw-snapshot: " in first.logs()) == (75, False), first.logs()
    job_checks.assert_none_left(tmp_path)

    second = agent.run(podman, "odd", COMMAND, *NOTICE)
    eventually("it is restored", lambda: "goes on from" in second.logs(), pause=0.2)
    toggle(engine.root("odd"))
    eventually("it is logged", lambda: TRACED in second.logs(), pause=0.5)

    # As when the agent's own container is replaced.
    agent.kill()
    (watcher,) = eventually(
        "one watcher", lambda: len(found := processes("watcher", tmp_path)) == 1 and found
    )
    os.kill(watcher, signal.SIGKILL)
    toggle(engine.root("odd"))
    agent.start()
    eventually("it is withdrawn", lambda: WITHDRAWN in second.logs(), pause=0.5)
    agent.kill()
    agent.start()
    job_checks.wait_for_checks(1, tmp_path)
    eventually("it has one watcher", lambda: len(processes("watcher", tmp_path)) == 1)
    assert second.logs().count(TRACED) == 1
