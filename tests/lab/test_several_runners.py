"""Policy runners on several machines, with a real etcd. test_deaths_in_a_row.py has the quick test."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from cw_snapshot.coordinator.records.leader import TERM
from tests.lab.conftest import Losses, MakeLab
from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import EXCHANGE, Cluster
from tests.support.lab.runners import Runners

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow]
StartRunners = Callable[..., Runners]
DAILY = "schedule: {every: 1d}"


@pytest.fixture
def cluster(engine: Engine, make_lab: MakeLab) -> Cluster:
    made = Cluster(engine, make_lab(nodes=4, nics=1, etcd=True), EXCHANGE)
    made.train("n1,n2", run=("--nproc-per-node", "1"))
    return made


@pytest.fixture
def start(cluster: Cluster) -> Iterator[StartRunners]:
    """`start("abc", *fields)`: runners with these names and a policy with these fields. The first leads."""

    def begin(names: str, *fields: str) -> Runners:
        runners = stack.enter_context(closing(Runners(cluster.engine, *fields)))
        stack.callback(runners.assert_sound)
        stack.callback(lambda: print(runners.log()))
        for name in names:
            runners.start(name)
            runners.says("runner leads", name)
        return runners

    with ExitStack() as stack:
        yield begin


def test_healing_begins_soon_after_the_leader_has_died(
    cluster: Cluster, start: StartRunners, undisturbed: Losses
) -> None:
    cluster.take("--max-pause", "60s")
    runners = start("abc", DAILY, "on_node_loss: recover")
    runners.says("watching n1, n2", "a")
    assert "train" not in runners.log("b") + runners.log("c")
    runners.kill("a")
    killed = time.monotonic()
    cluster.lab.kill("n2")
    runners.says("recovering, try 1")
    seconds = time.monotonic() - killed
    print(f"healing began {seconds:.1f} s after the leader's death")
    eventually("the webhook is told", runners.healed)
    assert cluster.finish() == undisturbed
    assert seconds < 15


def test_a_new_leader_gets_no_new_budget(cluster: Cluster, start: StartRunners) -> None:
    runners = start("abc", DAILY, "migrate: {on: [drain], every: 1s, per_hour: 2, cool_down: 0}")
    node = "n2"
    for count in (1, 2):
        cluster.lab.drain(node)
        eventually("it has migrated", lambda count=count: len(runners.healed()) >= count)
        runners.says("(healed", leader := runners.leader())
        runners.kill(leader, commands=True)
        cluster.lab.revive(node)
        node = runners.healed()[-1]["migrate"]["trees"][0]["to"]
    cluster.lab.drain(node)
    runners.says("not migrated (out-of-moves)", runners.leader())
    assert runners.log().count("migrating ") == 2


def test_a_stopped_leader_changes_nothing(cluster: Cluster, start: StartRunners, undisturbed: Losses) -> None:
    """It is stopped with a `recover` that it has just started, and wakes up when the job has lost the next
    node, and its successor is away.
    """
    cluster.take("--max-pause", "60s")
    runners = start("ab", DAILY, "on_node_loss: recover")
    runners.says("watching n1, n2", "a")
    cluster.lab.kill("n2")
    eventually("it starts `recover`", lambda: runners.runs_command("a", "recover"), pause=0.005)
    runners.signal("a", signal.SIGSTOP, commands=True)
    runners.says("(healed", "b")
    runners.file.write_text(f"{runners.file.read_text()}    paused: true\n")
    runners.says("read ", "b")
    eventually("it is not watched", lambda: "lost_nodes" not in runners.metrics("b"))
    cluster.lab.revive("n2")
    cluster.lab.kill("n1")
    before, events = cluster.engine.ok("ps", "--json").json["cluster_jobs"], len(runners.events)
    runners.signal("a", signal.SIGCONT, commands=True)
    runners.says("another runner leads", "a")
    eventually("its command has ended", lambda: not runners.commands("a"))
    after = cluster.engine.ok("ps", "--json").json["cluster_jobs"]
    assert [(job["incarnation"], job["nodes"]) for job in (*before, *after)] == [(1, ["n1", "n3"])] * 2
    # The process that posts the first loss may have been stopped too.
    late = [(event["event"], event.get("nodes")) for event in runners.events[events:]]
    assert late in ([], [("lost", ["n2"])]) and "recovered" not in runners.log("a")
    former = {**cluster.engine.environment, TERM: "an earlier term"}
    for words in (("take", "train"), ("recover", "train"), ("repo", "prune", "--scheduled")):
        assert cluster.engine.run(*words, "--json", env=former).json["code"] == "not-leader"
    cluster.engine.ok("recover", "train")
    assert cluster.finish() == undisturbed


def test_while_the_store_is_away_the_leader_takes_and_nobody_heals(
    cluster: Cluster, start: StartRunners, undisturbed: Losses
) -> None:
    runners = start("ab", "schedule: {every: 5s}", "on_node_loss: recover")
    runners.says("watching n1, n2", "a")
    cluster.lab.etcd.kill()
    runners.says("this runner keeps taking", "a")
    takes = runners.log("a").count("took ")
    eventually("it takes", lambda: runners.log("a").count("took ") > takes + 1)
    assert "took " not in runners.log("b")
    cluster.lab.kill("n2")
    runners.says("not recovered (cluster-store-unreachable)", "a")
    assert "recovering" not in runners.log()
    eventually("a metric says so", lambda: "cw_snapshot_cluster_store_up 0.0" in runners.metrics("b"))
    cluster.lab.etcd.revive()
    eventually("the webhook is told", runners.healed)
    assert cluster.finish() == undisturbed
