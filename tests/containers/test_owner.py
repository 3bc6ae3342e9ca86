"""A container's job belongs to a user of the node."""

from __future__ import annotations

import pytest

from tests.containers.runtimes import Runtime
from tests.containers.standbys import COUNT, Agent, counts
from tests.engine import Engine
from tests.users import Users, trail

pytestmark = pytest.mark.root


def test_its_owner_takes_it_and_others_are_on_record(engine: Engine, podman: Runtime) -> None:
    agent, users = Agent(engine), Users(engine)
    box = agent.run(podman, "job", COUNT, user=65534)
    assert counts(box), box.logs()
    assert users.run("take", "job", user="daemon").code == 6
    users.ok("take", "job", "--stop")
    assert box.wait() == 75
    assert users.run("restore", "latest:job").code == 3, "not on the bare node"
    assert agent.run(podman, "job", COUNT, user=1, name="other").wait() == 9
    denied = [line["who"] for line in trail(engine.state) if line["event"] == "denied"]
    assert [(who["via"], who["uid"]) for who in denied] == [("socket", 1), ("standby", 1)]
