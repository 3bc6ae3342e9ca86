"""Nodes die, and the job ends with the losses of an undisturbed run."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time

import pytest

from cw_snapshot.coordinator.records.operation_records import read_record
from cw_snapshot.lab import agents, namespaces
from tests.support.engine import COMMAND, eventually, losses, steps, warnings_in
from tests.support.lab.caches import cached_cluster, slow_store, store_away, take_until_recoverable
from tests.support.lab.cluster import EXCHANGE, TRAINING, Cluster
from tests.support.lab.faulty import Faulty
from tests.support.lab.recover import PATIENT, has_tree, places
from tests.support.users import trail

pytestmark = [pytest.mark.lab, pytest.mark.root]

ONE_RANK = ("--nproc-per-node", "1")


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def protected(cluster: Cluster, *run: str) -> str:
    """Train on n1 and n2, and a little beyond a snapshot."""
    cluster.train("n1,n2", run=(*ONE_RANK, *run))
    snapshot = cluster.take(*PATIENT)["snapshot"]
    cluster.wait_steps(3)
    return snapshot


def recover(cluster: Cluster, *options):
    report = cluster.engine.ok("recover", "train", "--proof-timeout", "100s", "--json", *options).json
    cluster.wait_steps(2)
    return report


@pytest.mark.slow
def test_one_death_after_another(engine, make_lab, undisturbed):
    cluster = Cluster(engine, make_lab(nodes=4, nics=1), (*EXCHANGE, "--print-steps"))
    began, snapshot = time.time(), protected(cluster, "--label", "team=a")
    (listed,) = engine.ok("list", "--json").json["snapshots"]
    assert began < listed["summary"]["take"]["paused_at"] < time.time()
    assert not recover(cluster)["recovered"]
    cluster.lab.kill("n2")
    assert places(engine.ok("recover", "train", "--plan", "--json").json) == ["n1", "n3"]
    assert engine.run("recover", "train", "--spares", "n1", "--json").json["code"] == "no-spare"
    assert has_tree(cluster, "n1")

    report = recover(cluster)
    assert (report["snapshot"], report["proofs"], places(report)) == (
        snapshot,
        {"n2": "scheduler"},
        ["n1", "n3"],
    )
    assert snapshot not in " ".join(report["notes"])
    done = steps(losses(cluster.out)[0])
    # The take may fall between the two lines that a step writes.
    assert abs(report["redone_steps"] - (len(done) - done[-1])) <= 1 < report["redone_steps"]
    assert report["death_to_first_step_seconds"] >= report["death_to_running_seconds"] > 0
    listed = {one["kind"]: one for one in engine.ok("status", "--json").json["operations"]}
    assert (listed["recover"]["id"], listed["recover"]["standing"]) == (report["operation"], "ok")
    assert read_record(engine.state / "operations" / report["operation"])["result"].items() < report.items()
    assert engine.ok("wait", "latest:train", "--json").json["outcome"] == "ok"
    assert [line["event"] for line in trail(engine.state) if line["action"] == "recover"].count("end") == 3

    cluster.lab.kill("n1")  # it reboots before anybody looks
    cluster.lab.revive("n1")
    done = engine.ok("recover", "train", "--proof-timeout", "100s", "--json")
    assert (places(done.json), warnings_in(done.err)) == (["n1", "n3"], [])
    cluster.wait_steps(2)
    assert engine.store.cluster.find("train").labels == {"team": "a"}
    assert cluster.finish() == undisturbed
    engine.ok("wait", "train")
    cluster.lab.kill("n3")
    assert "needs no recovery: the job has finished" in engine.ok("recover", "train").out


@pytest.mark.slow
def test_a_node_that_answers_is_replaced_if_it_is_called_broken(engine, make_lab, undisturbed):
    cluster = cached_cluster(engine, make_lab)
    protected(cluster, "--lease", "30s")
    assert engine.run("recover", "train", "--broken", "n9").code == 6
    report = recover(cluster, "--broken", "n2", "--drain", "Xid 79")
    assert (report["lost_nodes"], places(report), cluster.lab.state("n2")) == (
        ["n2"],
        ["n1", "n3"],
        "drained",
    )
    assert not has_tree(cluster, "n2")
    again = recover(cluster, "--broken", "n2")
    assert (again["recovered"], again["notes"]) == (False, ["n2 is no node of the job"])
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_sockets_that_still_wait_for_a_dead_peer_give_way(engine, make_lab, undisturbed):
    cluster = Cluster(engine, make_lab(nodes=2, nics=1), EXCHANGE)
    protected(cluster)
    nft = [*namespaces.command_prefix(cluster.lab.node("n1").namespace), "nft"]
    namespaces.run(
        [*nft, "table inet cut { chain in { type filter hook input priority 0; iifname eth0 drop; }; }"]
    )
    cluster.kill()
    engine.ok("recover", "train")
    namespaces.run([*nft, "delete table inet cut"])
    assert cluster.finish() == undisturbed


@pytest.mark.smoke
@pytest.mark.quick("P10", "recovery")
def test_silence_is_not_death(engine, make_lab):
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), EXCHANGE)
    protected(cluster)
    cluster.lab.isolate("n2")
    refused = engine.run("recover", "train", "--proof-timeout", "0s")
    assert (refused.code, "--assume-dead n2" in refused.err) == (3, True)
    assert [has_tree(cluster, node) for node in ("n1", "n2", "n3")] == [True, True, False]
    assert recover(cluster, "--assume-dead", "n2")["proofs"] == {"n2": "assumed"}

    cluster.lab.kill("n3")
    assert engine.run("stop", "train", "--kill-after", "0s", "--assume-dead", "n3").code == 0
    assert not engine.ok("recover", "train", "--json").json["recovered"]


@pytest.mark.slow
def test_a_stop_holds_for_its_incarnation_only(engine, make_lab):
    cluster = Cluster(engine, make_lab(nodes=4, nics=1), ())
    engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", "sleep", "1000")
    snapshot = cluster.take("--stop", *PATIENT)["snapshot"]
    cluster.lab.kill("n2")  # as after a preemption
    assert not engine.ok("recover", "train", "--json").json["recovered"]

    stopped = engine.store.cluster.find("train")
    cluster.restore(snapshot, "n1,n3", "--assume-dead", "n2")
    assert engine.store.cluster.find("train").first_started == stopped.started
    engine.store.cluster.save(stopped)  # as if another machine had restored it
    cluster.lab.kill("n3")
    assert engine.ok("recover", "train", "--json").json["recovered"]


@pytest.mark.slow
def test_a_cut_that_heals_leaves_one_copy(engine, make_lab, undisturbed):
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), EXCHANGE)
    protected(cluster, "--lease", "15s")
    os.kill(agents.agent_pid(cluster.lab.folder, cluster.lab.node("n2")), signal.SIGKILL)
    assert engine.run("recover", "train", "--proof-timeout", "0s", "--json").json["code"] == "death-unproven"
    cluster.lab.isolate("n2")
    command = engine.start("recover", "train", "--proof-timeout", "100s", "--json", stdout=subprocess.PIPE)
    eventually(
        "the spare has a tree", lambda: has_tree(cluster, "n3") or command.poll() is not None, pause=0.1
    )
    assert not has_tree(cluster, "n2")
    report = json.loads(command.communicate()[0])
    assert report.get("proofs") == {"n2": "lease"}, report
    cluster.lab.revive("n2")
    assert cluster.finish() == undisturbed


@pytest.mark.slow
@pytest.mark.parametrize("cache", [slow("0"), "1GiB"])
def test_the_commanding_node_dies_and_then_two_at_once(engine, make_lab, monkeypatch, undisturbed, cache):
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", cache)
    cluster = Cluster(engine, make_lab(nodes=5, nics=1), EXCHANGE)
    snapshot = protected(cluster)
    cluster.migrate("n2", "n3")  # which no snapshot knows
    cluster.lab.kill("n1")
    engine.state.rename(engine.folder / "lost with n1")
    report = recover(cluster, "--spares", "n2")
    assert places(report) == ["n3", "n2"]  # tree 1 has started on n2
    assert any(tree["source_bytes"]["store"] for tree in report["trees"]) == (cache == "0")

    cluster.lab.kill("n2")
    cluster.lab.kill("n3")
    report = recover(cluster)
    assert (report["snapshot"], report["level"], places(report)) == (snapshot, "durable", ["n4", "n5"])
    assert cluster.finish() == undisturbed


TAKE = ("take", "train", *PATIENT)
MOVE = ("migrate", "train", "--from", "n2", "--to", "n3", *PATIENT)
RECOVER = ("recover", "train")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "phase", "victim", "rolls_back"),
    [
        (TAKE, "stop", "n2", True),
        slow(TAKE, "shadow", "n1", True),
        slow(TAKE, "go", "n2", True),
        slow(MOVE, "ahead", "n2", True),
        slow(MOVE, "rebuild", "n1", True),
        (MOVE, "yield", "n2", True),
        slow(MOVE, "yield", "n1", True),
        slow(MOVE, "yield", "n3", False),
        slow(MOVE, "switch", "n2", False),
        slow(MOVE, "go", "n3", True),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else None,
)
def test_a_death_during_an_operation(
    engine, make_lab, monkeypatch, undisturbed, words, phase, victim, rolls_back
):
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "1GiB")
    cluster = Faulty(engine, make_lab, monkeypatch, nodes=4)
    protected(cluster)
    command = cluster.hang(phase, *words)
    cluster.lab.kill(victim)
    assert recover(cluster)["recovered"] == rolls_back
    command.kill()
    assert cluster.finish() == undisturbed


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["plan", "go"])
def test_the_recovery_itself_dies(engine, make_lab, monkeypatch, undisturbed, phase):
    cluster = Faulty(engine, make_lab, monkeypatch, nodes=3)
    protected(cluster, "--lease", "10s")
    cluster.lab.kill("n2", confirmed=False)
    assert cluster.strike("kill", "after", phase, *RECOVER).returncode == -signal.SIGKILL
    eventually("the nodes give up", lambda: not cluster.ranks())
    assert places(recover(cluster)) == ["n1", "n3"]
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_a_death_while_the_upload_hangs(engine, make_lab, undisturbed):
    cluster = cached_cluster(engine, make_lab)
    with slow_store(cluster) as store:
        protected(cluster)
        store.hold()
        taking, draft = take_until_recoverable(cluster)
        store.hold(b"")
        cluster.lab.kill("n2")
        report = recover(cluster)
        assert (report["snapshot"], report["level"], taking.wait() != 0) == (draft, "recoverable", True)
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_two_deaths_take_the_newest_snapshot_along_and_the_report_says_so(engine, make_lab, undisturbed):
    cluster = cached_cluster(engine, make_lab, nodes=4)
    with slow_store(cluster) as store:
        durable = protected(cluster)
        store.hold()
        _, draft = take_until_recoverable(cluster)
        cluster.lab.kill("n1")
        cluster.lab.kill("n2")
        report = recover(cluster)
        assert (report["snapshot"], draft in " ".join(report["notes"])) == (durable, True)
    assert cluster.finish() == undisturbed


@pytest.mark.slow
@pytest.mark.parametrize("size", ["1G", "1M"])
def test_the_store_is_away(engine, make_lab, undisturbed, size):
    cluster = cached_cluster(engine, make_lab, size=size)
    protected(cluster)
    cluster.lab.kill("n2")
    with store_away(engine):
        done = engine.run("recover", "train")
    assert (done.code == 0) == (size == "1G"), done.err
    assert has_tree(cluster, "n1")
    assert recover(cluster)["recovered"] == (size == "1M")
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_a_rollback_past_a_damaged_snapshot_says_so(engine, make_lab, undisturbed):
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), EXCHANGE)
    older, packs = protected(cluster), set(engine.repository.glob("packs/*/*"))
    waiting = engine.other_process([COMMAND, "wait", "train"], env=engine.environment)
    newer = cluster.take(*PATIENT)["snapshot"]
    for pack in set(engine.repository.glob("packs/*/*")) - packs:
        pack.write_bytes(bytes(pack.stat().st_size))
    cluster.lab.kill("n1")
    report = recover(cluster)
    assert (report["snapshot"], newer in " ".join(report["notes"])) == (older, True)
    assert cluster.finish() == undisturbed
    assert waiting.wait(60) == 0


@pytest.mark.slow
def test_a_slow_store_is_awaited_if_the_cached_snapshot_was_abandoned(engine, make_lab):
    cluster = cached_cluster(engine, make_lab)
    with slow_store(cluster) as store:
        engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", "--", "sleep", "1000")
        older = cluster.take(*PATIENT)["snapshot"]
        cluster.take(*PATIENT)
        cluster.kill()
        eventually("it is gone", lambda: not has_tree(cluster, "n1") and not has_tree(cluster, "n2"))
        cluster.restore(older, "n1,n2")
        cluster.lab.kill("n2")
        store.before = lambda _: time.sleep(2)
        assert engine.ok("recover", "train", "--plan", "--json").json["snapshot"] == older


@pytest.mark.slow
def test_a_job_that_cannot_move_alive_is_restarted(engine, make_lab, undisturbed):
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), EXCHANGE)
    cluster.train("n1,n2", run=ONE_RANK)
    waiting = engine.other_process([COMMAND, "wait", "train"], env=engine.environment)
    words = ("migrate", "train", "--from", "n2", "--interface", "none", "--json")
    assert engine.run(*words).code == 3
    report = engine.ok(*words, "--or-restart", "--drain", "Xid 63").json
    assert (report["restarted"], places(report), cluster.lab.state("n2")) == (True, ["n3"], "drained")
    assert cluster.finish() == undisturbed
    assert waiting.wait(60) == 0
    done = steps(losses(cluster.out)[1])
    assert len(done) == len(set(done))


@pytest.mark.slow
def test_a_hung_agent_of_another_node_keeps_no_job_down(engine, make_lab):
    lab = make_lab(nodes=4, nics=1)
    Cluster(engine, lab, EXCHANGE)
    hung = agents.agent_pid(lab.folder, lab.node("n4"))
    os.kill(hung, signal.SIGSTOP)
    try:
        run = ("--job-id", "train", "--nodes", "n1,n2", "--", "sleep", "infinity")
        refused = engine.run("run", "--json", *run).json
        assert refused["code"] == "nodes-may-run-job" and "--assume-dead" in refused["fix"]
        engine.ok("run", "--assume-dead", "n4", *run)
        restart = ("--from", "n2", "--to", "n3", "--interface", "none", "--or-restart", "--json")
        assert engine.ok("migrate", "train", *restart).json["restarted"]
        assert not engine.ok("migrate", "train", "--from", "n3", "--to", "n2", "--json").json["restarted"]
        lab.kill("n1")
        assert engine.ok("recover", "train", "--json").json["recovered"]
        engine.ok("stop", "train", "--kill-after", "0s", "--assume-dead", "n4")
        engine.ok("rm-job", "train")
    finally:
        os.kill(hung, signal.SIGCONT)


@pytest.mark.slow
def test_a_training(engine, make_lab, monkeypatch, undisturbed_training):
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "2GiB")
    cluster = Cluster(engine, make_lab(nodes=4, nics=1), TRAINING)
    protected(cluster)
    for victim in ("n2", "n1"):
        cluster.lab.kill(victim)
        assert recover(cluster)["lost_nodes"] == [victim]
        cluster.take(*PATIENT)
    assert cluster.finish() == undisturbed_training
