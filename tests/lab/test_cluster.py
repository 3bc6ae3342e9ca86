"""A job on several nodes is taken at one instant, and comes back on other nodes bit-identical.

These tests are about nodes. test_migrate.py and test_demo.py restore a real training on other nodes.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.directory import job_lock
from cw_snapshot.coordinator.records.jobs.local import tree_store
from cw_snapshot.lab import labs, namespaces
from tests.lab.conftest import Losses, MakeLab, undisturbed_losses
from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import EXCHANGE, Cluster

pytestmark = [pytest.mark.lab, pytest.mark.root]


@pytest.mark.slow
def test_a_job_comes_back_on_other_nodes(cluster: Cluster, undisturbed: Losses) -> None:
    cluster.train("n1,n2", run=("--nproc-per-node", "1"))
    report = cluster.take()
    assert report["nodes"] == ["n1", "n2"]
    assert 0 < report["pause_seconds"] < report["durable_seconds"]
    cluster.wait_steps(5)
    running = cluster.engine.run("restore", "latest:train", "--nodes", "n3,n4", "--json")
    assert running.code == 3
    assert running.json["code"] == "cluster-job-runs"
    # Neither a machine that knows nothing of the job nor a user who thinks that it is dead may harm it.
    another = {**cluster.engine.environment, "CW_SNAPSHOT_STATE_DIR": str(cluster.engine.folder / "another")}
    words = ("restore", "latest:train", "--nodes", "n3,n4", "--assume-dead", "n1", "--assume-dead", "n2")
    assert cluster.engine.run(*words, "--json", env=another).json["code"] == "cluster-job-runs"
    cluster.kill()
    plan = cluster.restore("latest:train", "n3,n4", "--plan")
    assert [(tree["from"], tree["to"]) for tree in plan["trees"]] == [("n1", "n3"), ("n2", "n4")]
    assert not cluster.jobs()
    # The source is gone for good.
    namespaces.kill_processes([cluster.lab.node(name).namespace for name in ("n1", "n2")], labs._KILL_TIMEOUT)
    again = cluster.engine.run("restore", "latest:train", "--nodes", "n3,n4", "--json")
    assert again.json["code"] == "nodes-may-run-job", "their agents can't be asked"
    restored = cluster.restore("latest:train", "n3,n4", "--assume-dead", "n1", "--assume-dead", "n2")
    assert restored["incarnation"] == 1
    cluster.wait_steps(5)
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_generations_and_every_mapping(cluster: Cluster, undisturbed: Losses) -> None:
    """Onto other nodes, two trees onto one node, apart again, and a swap; then the first snapshot again."""
    cluster.train("n1,n2", run=("--nproc-per-node", "1"))
    first = cluster.take()["snapshot"]
    for nodes in ("n3,n4", "n2", "n2,n3", "n3,n2"):
        cluster.kill()
        cluster.restore("latest:train", nodes)
        cluster.wait_steps(5)
        cluster.take()
        cluster.wait_steps(2)
    cluster.kill()
    cluster.restore(first, "n4,n1")
    cluster.wait_steps(5)
    assert cluster.finish() == undisturbed


@pytest.mark.quick("cluster", "encryption")
def test_an_encrypted_repository(cluster: Cluster, undisturbed: Losses) -> None:
    """The agents have no key of it."""
    cluster.engine.encrypt()
    cluster.train("n1,n2", run=("--nproc-per-node", "1"))
    cluster.take()
    cluster.wait_steps(2)
    cluster.kill()
    cluster.restore("latest:train", "n4,n3")
    cluster.wait_steps(5)
    assert cluster.finish() == undisturbed


DEVICE = """
import os, time
os.open("/dev/fuse", os.O_RDWR)
print("has a device", flush=True)
while True: time.sleep(1)
"""
BESIDE = 'if [ "$NODE_RANK" = 1 ]; then "$0" -c "$DEVICE" & fi; exec "$0" -u "$@"'


@pytest.mark.slow
def test_one_tree_that_can_not_be_taken(cluster: Cluster, undisturbed: Losses) -> None:
    """Refused on one node before anything stops, or failed there while all stand still: all train on."""
    if not Path("/dev/fuse").exists():
        os.mknod("/dev/fuse", 0o20600, os.makedev(10, 229))
    cluster.engine.environment["DEVICE"] = DEVICE
    cluster.train("n1,n2", "sh", "-c", BESIDE, sys.executable, run=("--nproc-per-node", "1"))
    eventually("it has a device", lambda: "has a device" in "".join(cluster.logs()))
    planned = cluster.engine.run("take", "train", "--plan", "--json")
    assert planned.code == 3, planned.out
    found = {node: str(told["findings"]) for node, told in planned.json["nodes"].items()}
    assert ("refusal" in found["n1"], "/dev/fuse" in found["n2"]) == (False, True)
    refused = cluster.engine.run("take", "train", "--json")
    assert (refused.code, refused.json["code"]) == (3, "preflight-refused"), refused.out
    assert "/dev/fuse" in "".join(refused.json["evidence"])
    assert "n2" in refused.json["message"]
    cluster.wait_steps(3)
    tried = cluster.engine.run("take", "train", "--force", "--json")
    assert tried.code == 4, tried.out
    assert "n2" in tried.json["message"]
    cluster.wait_steps(3)
    assert not cluster.engine.ok("list", "--json").json["snapshots"]
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_stop_spares_all_trees_when_one_could_not_be_restored(cluster: Cluster, lasting: Path) -> None:
    engine, feed = cluster.engine, lasting / "feed"
    feed.touch()
    cluster.train(
        "n1,n2", "sh", "-c", 'exec "$@" 7< "$0"', feed, sys.executable, run=("--nproc-per-node", "1")
    )
    engine.other_process(["sh", "-c", "while :; do echo; done >> feed"], cwd=lasting)
    done = engine.run("take", "train", "--stop", "--json")
    engine.end_others()
    assert (done.code, done.json["code"]) == (4, "not-ended")
    assert f"{feed}: the file grew" in done.json["evidence"][0]
    cluster.wait_steps(3)


@pytest.mark.slow
def test_what_a_take_would_cost(cluster: Cluster, undisturbed: Losses) -> None:
    cluster.train("n1,n2", run=("--nproc-per-node", "1"))
    planned = cluster.engine.ok("take", "train", "--plan", "--json").json
    pauses = {node: told["predicted"]["pause_seconds"] for node, told in planned["nodes"].items()}
    assert pauses.keys() == {"n1", "n2"}
    assert planned["pause_seconds"] == max(pauses.values()) > 0
    text = cluster.engine.ok("take", "train", "--plan").out
    assert "train on 2 nodes" in text
    assert "outside the job" not in text  # the connections between them lead outside for neither
    assert not cluster.engine.ok("list", "--json").json["snapshots"]
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_a_node_that_does_not_answer(cluster: Cluster, undisturbed: Losses) -> None:
    """Nothing was stopped on any."""
    cluster.train("n1,n2", run=("--nproc-per-node", "1"))
    agent = int((cluster.lab.folder / "nodes" / "n2" / "agent.pid").read_text())
    os.kill(agent, signal.SIGSTOP)
    try:
        lost = cluster.engine.run("take", "train", "--json")
    finally:
        os.kill(agent, signal.SIGCONT)
    assert lost.code == 4, lost.out
    cluster.wait_steps(5)
    assert cluster.take()["nodes"] == ["n1", "n2"]
    assert cluster.finish() == undisturbed


@pytest.mark.slow
def test_a_restore_waits_for_a_node_that_is_half_a_minute_late(cluster: Cluster) -> None:
    cluster.train("n1,n2", run=("--nproc-per-node", "1"))
    snapshot = cluster.take("--stop")["snapshot"]
    agent = int((cluster.lab.folder / "nodes" / "n3" / "agent.pid").read_text())
    os.kill(agent, signal.SIGSTOP)
    wake_up = threading.Timer(30, os.kill, (agent, signal.SIGCONT))
    wake_up.start()
    try:
        cluster.restore(snapshot, "n1,n3")
    finally:
        wake_up.join()
    cluster.wait_steps(5)


@pytest.mark.slow
def test_a_tree_on_which_an_operation_is_not_over(cluster: Cluster) -> None:
    """One whose command is gone, and which a node still undoes: no other begins there."""
    cluster.train("n1,n2", run=("--nproc-per-node", "1"))
    store = tree_store(cluster.lab.folder / "nodes" / "n2", 1)
    with job_lock(store.lock_path("train"), "train"):
        refused = cluster.engine.run("take", "train", "--json")
        assert refused.code == 3, refused.out
        assert refused.json["code"] == "busy"
        assert f"pid {os.getpid()}: " in "".join(refused.json["evidence"])
        cluster.wait_steps(2)
    too_long = cluster.engine.run("take", "train", "--max-pause", "1ms", "--json")
    assert too_long.json["code"] == "pause-too-long", "known before anything is stopped"
    told = cluster.engine.ok("take", "train").out.splitlines()
    assert "job train on 2 nodes paused" in told[0]
    assert " seen, " in told[1]


WORLD = r"""
import os, torch.distributed as dist
dist.init_process_group("gloo")
names = " ".join(os.environ[f"{kind}_SOCKET_IFNAME"] for kind in ("GLOO", "NCCL", "TP"))
line = f"world {dist.get_rank()} {dist.get_world_size()} {names}\n"
os.write(1, line.encode())  # at once: the ranks of a node share a log
dist.barrier()
"""


@pytest.mark.slow
@pytest.mark.parametrize("launcher", [pytest.param("plain", marks=pytest.mark.slow), "torchrun"])
def test_the_world_inside_a_job(engine: Engine, make_lab: MakeLab, launcher: str) -> None:
    """Two nodes with two ranks each; an interface that the user has chosen stays."""
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(make_lab(nodes=2, nics=2).cluster_file)
    engine.environment["NCCL_SOCKET_IFNAME"] = "eth1"
    script = engine.folder / "world.py"
    script.write_text(WORLD)
    words: list[str | Path] = ["--nproc-per-node", "2", "--", sys.executable, script]
    if launcher == "torchrun":
        words = ["--", Path(sys.executable).with_name("torchrun"), "--nproc-per-node", "2", script]
    done = engine.run("run", "--job-id", "world", "--nodes", "n1,n2", "--wait", *words)
    printed = engine.ok("logs", "world").out
    assert done.code == 0, printed
    worlds = sorted(line.split()[2:] for line in printed.splitlines() if " world " in line)
    assert worlds == [["world", str(rank), "4", "eth0", "eth1", "eth0"] for rank in range(4)], printed


@pytest.mark.slow
def test_eight_nodes(engine: Engine, make_lab: MakeLab, tmp_path_factory: pytest.TempPathFactory) -> None:
    program = (*EXCHANGE, "--steps", "400")
    cluster = Cluster(engine, make_lab(nodes=8, nics=1), program)
    cluster.train(",".join(f"n{n}" for n in range(1, 9)), run=("--nproc-per-node", "1"), world=8)
    report = cluster.take()
    assert len(report["nodes"]) == 8
    cluster.wait_steps(2)
    cluster.kill()
    cluster.restore("latest:train", ",".join(f"n{n}" for n in (3, 4, 5, 6, 7, 8, 1, 2)))
    cluster.wait_steps(2)
    assert cluster.finish() == undisturbed_losses(tmp_path_factory.mktemp("undisturbed"), program, ranks=8)


@pytest.mark.slow
def test_resume_or_run_saves_on_notice_and_resumes_elsewhere(cluster: Cluster) -> None:
    engine = cluster.engine
    job = ["--job-id", "train", "--nproc-per-node", "1", "--", sys.executable, "-u", *cluster.program]
    job += ["--out", cluster.out, "--slow-while", cluster.slow]
    first = engine.start("resume-or-run", "--nodes", "n1,n2", "--on-signal", "USR1", *job, cwd=engine.folder)
    try:
        cluster.wait_steps(10)
        first.send_signal(signal.SIGUSR1)
        assert first.wait(120) == 75
    finally:
        first.kill()
    resumed = engine.ok("resume-or-run", "--nodes", "n3,n4", "--detach", "--json", *job).json
    assert [resumed["snapshot"]] == engine.snapshots()
    cluster.wait_steps(3)
