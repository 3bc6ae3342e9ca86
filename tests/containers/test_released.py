"""Containers of earlier releases migrate once all agents are upgraded. They are rolled back before that."""

from __future__ import annotations

import filecmp
import signal
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.lab import namespaces
from tests.lab.conftest import make_lab, undisturbed  # noqa: F401
from tests.release.conftest import fourth, second  # noqa: F401
from tests.release.installation import TODAY, Command, Installation
from tests.support.containers.image import JOBS
from tests.support.containers.lost_nodes import Ranks
from tests.support.containers.moves import MovingPods
from tests.support.containers.pods import NOTICE
from tests.support.containers.runtimes import Box
from tests.support.containers.standbys import COUNT, counts
from tests.support.engine import eventually
from tests.support.lab.cluster import EXCHANGE
from tests.support.lab.faulty import FAULTS

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]


class MixedAgents:
    def serve(self, python: Path, *nodes: str) -> None:
        """Restart agents with the cw-snapshot of an interpreter. Each installs its own cw-standby."""
        for node in nodes:
            agent, inside = self.agents[node], namespaces.command_prefix(self.lab.node(node).namespace)
            agent.kill()
            eventually("its ports are free", lambda: not namespaces.run([*inside, "ss", "-Htuln"]))  # noqa: B023
            agent.program = [*inside, python, "-I", "-m", "cw_snapshot.cli"]
            agent.start()


class MixedRanks(MixedAgents, Ranks):
    pass


class MixedPods(MixedAgents, MovingPods):
    def assert_too_old(self, node: str, *words: str) -> None:
        done = self.move("n1", *words)
        assert done.code == 3, done
        assert f"node {node} is too old" in done.err or f"too old: {node}" in done.err, done


@pytest.fixture
def pods(engine, make_lab, podman) -> MixedPods:  # noqa: F811
    return MixedPods(engine, make_lab(nodes=3, nics=1), podman, EXCHANGE)


@pytest.fixture
def released(lasting: Path, second: Path) -> Path:  # noqa: F811
    return Installation(lasting, second).python


def assert_released(source: Path, *boxes: Box) -> None:
    for box in boxes:
        assert filecmp.cmp(f"/proc/{box.pid}/exe", source / "cw_snapshot/native/cw-standby", shallow=False)


def test_released_standbys_give_and_receive_trees(pods, released, second, undisturbed):  # noqa: F811
    pods.serve(released, "n1", "n2", "n3")
    first, old = pods.rank("n1", 0), pods.rank("n2", 1)
    pods.wait_steps(3)
    new = pods.waiting("n3", pods.rank("n3", 1))
    pods.serve(TODAY, "n1", "n2", "n3")
    assert_released(second, first, old, new)

    pods.waiting("n3", new)
    words = ("train", "--from", "n2", "--to", "n3", "--state-dir", pods.state("n1"))
    assert Command(released, pods.engine)("migrate", *words, exits=3)["code"] == "container-stays"
    # An abort after the rebuild: this standby does not know that a copy may be discarded.
    dying = [TODAY, FAULTS, "command", "kill", "before", "went", "migrate", *words, "--max-pause", "100s"]
    assert pods.engine.other_process(dying, env=pods.engine.environment).wait() == -signal.SIGKILL
    pods.wait_steps(3)
    assert pods.engine.ok("settle", "train", *words[-2:], "--json").json["nodes"] == ["n1", "n2"]
    eventually("the copy is gone", lambda: not tree_store(pods.state("n3"), 1).knows("train"))

    for source, node in (("n2", "n3"), ("n3", "n2")):
        new = pods.waiting(node, new or pods.rank(node, 1))
        done = pods.move("n1", "--from", source)
        assert done.code == 0, done
        assert old.wait() == 0, old.logs()
        pods.wait_steps(3)
        old, new = new, None
    assert pods.finish() == undisturbed
    assert [first.wait(), old.wait()] == [0, 0]


def test_a_released_agent_on_any_node_refuses(pods, released, undisturbed):  # noqa: F811
    boxes = [pods.rank("n1", 0), pods.rank("n2", 1)]
    pods.wait_steps(3)
    for node in ("n1", "n2", "n3"):  # it stays, gives, receives
        pods.serve(released, node)
        new = pods.waiting("n3", pods.rank("n3", 1))
        pods.assert_too_old(node, "--from", "n2", "--plan")
        pods.assert_too_old(node, "--from", "n2", "--to", "n3", "--or-restart")
        pods.wait_steps(3)
        assert new.running(), new.logs()
        new.remove()
        pods.serve(TODAY, node)
    assert pods.finish() == undisturbed
    assert [box.wait() for box in boxes] == [0, 0]


def test_a_released_agent_refuses_a_job_of_one_container(pods, released):
    pods.serve(released, "n1")
    box = pods.agents["n1"].run(pods.podman, "one", COUNT, *NOTICE, volumes=[JOBS])
    assert counts(box), box.logs()
    done = pods.move("n1", "--from", "n1", job="one")
    assert done.code == 6 and "the agent of n1 is too old" in str(done.json["evidence"]), done
    assert counts(box), box.logs()


@pytest.mark.parametrize("old", ["n1", "n3"], ids=["survivor", "spare"])
def test_a_rollback_with_a_released_agent(engine, make_lab, podman, lasting, fourth, undisturbed, old):  # noqa: F811
    """That agent gives no turns to survey, and its standby asks for none."""
    job = MixedRanks(engine, make_lab(nodes=3, nics=1), podman)
    job.serve(Installation(lasting, fourth).python, old)
    first, lost, spare = (job.rank(rank, f"n{rank + 1}", "--stay") for rank in range(3))
    snapshot = job.snapshot()
    job.power_off("n2", lost)
    spare.await_log(f"goes on from {snapshot}")
    assert job.finish() == undisturbed
    assert [first.wait(), spare.wait()] == [0, 0]
