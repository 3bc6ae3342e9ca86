"""Nodes of a real training die, and it goes on at the same step, with the losses of an undisturbed run."""

from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys

import pytest

from tests.support.engine import COMMAND, eventually
from tests.support.lab.cluster import TRAINING, Cluster
from tests.support.lab.healing import Runner
from tests.support.lab.mirror import await_listing

pytestmark = [pytest.mark.lab, pytest.mark.root]

STEPS = 25


def protected(engine, lab, program=TRAINING, protection=("--same-step",)) -> Cluster:
    cluster = Cluster(engine, lab, program)
    cluster.train("n1,n2", run=("--nproc-per-node", "1", *protection))
    cluster.take("--max-pause", "60s")
    cluster.wait_steps(STEPS)
    return cluster


def recover(cluster):
    done = cluster.engine.run("recover", "train", "--proof-timeout", "100s", "--json")
    assert done.code == 0, (done, *cluster.logs())
    return done.json


def rescued(cluster, pattern):
    return list((cluster.lab.folder / "nodes").glob(f"*/same-step/train/*/{pattern}"))


def phases(cluster):
    return {json.loads(line)["phase"] for path in rescued(cluster, "progress-*") for line in path.open()}


def saving_script(engine):
    """The training, which saves a checkpoint when the file `save` appears: to an open file, so a stop."""
    script, save = engine.folder / "saving.py", engine.folder / "save"
    saving = f"if rank == 0 and os.path.exists('{save}'): "
    saving += f"torch.save(model.state_dict(), open(args.out / 'weights', 'wb')); os.remove('{save}')"
    script.write_text(TRAINING[0].read_text().replace("step += 1\n", f"step += 1\n{' ' * 16}{saving}\n"))
    return (script, *TRAINING[1:], "--steps", "4000")


def recover_until(cluster, condition):
    """Kill a `recover` once `condition` holds."""
    with subprocess.Popen([COMMAND, "recover", "train"], env=cluster.engine.environment) as command:
        try:
            eventually("the recovery is that far", condition, 100)
        finally:
            command.kill()


@pytest.mark.slow
@pytest.mark.parametrize("first", [("--same-step",), ()], ids=["with", "without"])
def test_resume_or_run_gives_the_hook_only_to_a_job_that_starts(engine, make_lab, first):
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(make_lab(nodes=2, nics=1).cluster_file)
    words = ("resume-or-run", "--job-id", "train", "--nodes", "n1,n2", "--detach")
    job = ("--", "sh", "-c", 'echo "path $PYTHONPATH"; exec sleep 1000')
    engine.ok(*words, *first, *job)
    printed = eventually("it prints", lambda: engine.ok("logs", "train").out)
    assert ("same_step/site" in printed) == bool(first)
    engine.ok("take", "train", "--stop")
    resumed = engine.ok(*words, "--same-step", *job)
    assert "goes on from" in resumed.out
    assert ("a restore can't add it" in resumed.err) == (not first)
    state = engine.ok("ps", "--json").json["cluster_jobs"][0]["same_step"]
    assert "no process has imported torch" in state if first else state is None


@pytest.mark.slow
def test_resume_or_run_is_saved_resumed_and_waits_through_a_replay(engine, make_lab, undisturbed_training):
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), TRAINING)
    words = ["resume-or-run", "--job-id", "train", "--nodes", "n1,n2", "--nproc-per-node", "1", "--same-step"]
    words += ["--on-signal", "USR1", "--", sys.executable, *TRAINING]
    words += ["--out", cluster.out, "--slow-while", cluster.slow]
    first = engine.other_process([COMMAND, *words], env=engine.environment, cwd=engine.folder)
    cluster.wait_steps(10)
    first.send_signal(signal.SIGUSR1)
    assert first.wait(120) == 75
    second = engine.other_process([COMMAND, *words], env=engine.environment, cwd=engine.folder)
    cluster.wait_steps(STEPS)
    cluster.lab.kill("n2")
    replay = recover(cluster)["same_step"]
    assert (replay["steps_lost"], replay["skipped_steps"] > 0) == (0, True), replay
    assert cluster.finish() == undisturbed_training
    assert second.wait(120) == 0


@pytest.mark.slow
def test_a_job_that_is_not_deterministic_loses_no_step_in_two_deaths(engine, make_lab):
    noisy = "loss.register_hook(lambda gradient: gradient * (1 + int.from_bytes(os.urandom(2)) / 1e9)); "
    noisy += "loss.backward(); nn.utils.clip_grad_norm_(model.parameters(), 1)"
    script = engine.folder / "noisy.py"
    script.write_text(TRAINING[0].read_text().replace("loss.backward()", noisy))
    cluster = protected(engine, make_lab(nodes=4, nics=1), (script, *TRAINING[1:]), ("--mirror", "64M"))
    assert await_listing(engine, "ready")["tolerant_proof"] is False
    for node in ("n2", "n1"):
        cluster.lab.kill(node)
        replay = recover(cluster)["same_step"]
        assert (replay["steps_lost"], "within a tolerance" in replay["reason"]) == (0, True), replay
        assert await_listing(engine, "ready")["tolerant_proof"] is True


@pytest.mark.slow  # the demo and tests/containers/test_same_step.py each have one death
@pytest.mark.timeout(900)
def test_no_step_is_lost_in_two_deaths(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=4, nics=1))
    assert engine.ok("ps", "--json").json["cluster_jobs"][0]["same_step"] == "ready"
    skipped = 0
    for node in ("n2", "n1"):  # the second one before the next take
        cluster.lab.kill(node)
        report = recover(cluster)
        assert report["same_step"]["steps_lost"] == 0, report
        assert skipped < (skipped := report["same_step"]["skipped_steps"]) > report["redone_steps"]
        assert not rescued(cluster, "*")
        assert report["same_step"]["network_bytes"] >= report["same_step"]["lost_state_bytes"] > 0
        assert report["same_step"]["disk_bytes"] < report["same_step"]["lost_state_bytes"] / 10
        cluster.wait_steps(10)
    assert cluster.finish() == undisturbed_training


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("writer", ["loop", "forward"])
def test_no_row_of_a_result_is_lost_or_repeated(engine, make_lab, lasting, writer):
    """Each rank has `rows.RANK` open. A replay would skip the model's call, and with it a write there."""
    write = "rows.write(f'{step}\\n')"
    opening = f"rows = open(f'{lasting}/rows.{{rank}}', 'a')"
    if writer == "forward":
        opening += f"; model.module.register_forward_hook(lambda *_: {write} and None)"
    text = TRAINING[0].read_text().replace("step = epoch = 0", f"step = epoch = 0; {opening}")
    text = text.replace("step += 1\n", f"{write if writer == 'loop' else 'pass'}; rows.flush(); step += 1\n")
    script = engine.folder / "rows.py"
    script.write_text(text)
    cluster = protected(engine, make_lab(nodes=3, nics=1), (script, *TRAINING[1:]))
    cluster.lab.kill("n2")

    closed = lasting / "closed.csv"
    closed.write_text("a replay would append this row again")
    refusal = engine.run("recover", "train", "--json").json
    assert (refusal["code"], refusal["evidence"][0]) == ("files-changed", f"{closed}: it is new"), refusal
    closed.unlink()
    replay = recover(cluster)["same_step"]
    assert (replay["skipped_steps"] > 0) == (writer == "loop"), replay
    cluster.finish()
    for rank in (0, 1):
        assert (lasting / f"rows.{rank}").read_text().split() == list(map(str, range(400)))


@pytest.mark.slow
def test_a_damaged_rescue_is_not_used(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=3, nics=1))
    cluster.lab.kill("n2")
    recover_until(cluster, lambda: len(rescued(cluster, "tensors-*")) == 2)
    for path in rescued(cluster, "tensors-*"):
        os.truncate(path, path.stat().st_size - 1)
    report = recover(cluster)
    assert report["same_step"]["steps_lost"] is None
    assert "the rescued tensors can't be installed" in report["same_step"]["reason"]
    assert "can't be installed" not in str(report["notes"])
    assert report["redone_seconds"] > STEPS * 0.1, "counted from the death, not from the replay"
    assert "can't be installed" in engine.ok("ps", "--json").json["cluster_jobs"][0]["same_step"]
    assert cluster.finish() == undisturbed_training


@pytest.mark.slow
def test_without_room_for_the_rescue_it_is_a_rollback(engine, make_lab):
    cluster = protected(engine, make_lab(nodes=3, nics=1), (*TRAINING, "--width", "1024"))
    for pid, name in cluster.jobs().items():
        if name == "python":
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (2 << 20, resource.RLIM_INFINITY))
    cluster.lab.kill("n2")
    assert "File too large" in recover(cluster)["same_step"]["reason"]
    assert not rescued(cluster, "*")
    cluster.wait_steps(5)


@pytest.mark.slow
@pytest.mark.parametrize("copied", [True, False])
def test_the_donor_dies_after_the_rescue(engine, make_lab, undisturbed_training, copied):
    """Its tensors and journals outlive it only on the spare."""
    cluster = protected(engine, make_lab(nodes=4, nics=1))
    cluster.lab.kill("n2")
    recover_until(
        cluster, lambda: len(rescued(cluster, "*-[01]")) == 6
    )  # two journals and the tensors, twice
    for path in () if copied else rescued(cluster, "tensors-*"):
        path.unlink()
    cluster.lab.kill("n1")
    replay = recover(cluster)["same_step"]
    assert (replay["steps_lost"], replay["reason"]) == (
        (0, "") if copied else (None, "no living node has the state of rank 0")
    )
    assert cluster.finish() == undisturbed_training


@pytest.mark.slow
def test_a_policy_injects_the_hook_takes_after_a_checkpoint_and_recovers(engine, make_lab):
    cluster = Cluster(engine, make_lab(nodes=3, nics=1), saving_script(engine))
    runner = Runner(cluster)
    try:
        runner.schedule = "every: 10m, start_after: 40s"
        runner.start("same_step: true", "on_node_loss: recover")
        eventually("it has saved its selectors", (engine.state / "policy/starts/same-step.json").exists)
        cluster.train("n1,n2", run=("--nproc-per-node", "1"))
        eventually("a take", engine.snapshots, 150)
        cluster.wait_steps(2)
        (engine.folder / "save").touch()
        runner.says("unskippable step")
        eventually("a second take", lambda: len(engine.snapshots()) == 2, 150)
        cluster.wait_steps(STEPS)
        cluster.lab.kill("n2")
        runner.says("; 0 steps lost, ")
        assert "not-same-step" not in runner.log.read_text()
    finally:
        runner.stop()


@pytest.mark.slow
def test_a_policy_rolls_back_a_refused_replay_whose_recover_has_died(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=3, nics=1))
    cluster.wait_steps(STEPS)
    cluster.lab.kill("n2")
    recover_until(cluster, lambda: "skipping" in phases(cluster))
    for path in rescued(cluster, "tensors-*"):
        os.truncate(path, 1)
    eventually("it refuses", lambda: "refused" in phases(cluster), 100)
    runner = Runner(cluster)
    try:
        runner.start("on_node_loss: recover")
        runner.says("a rollback: ")
    finally:
        runner.stop()
    assert cluster.finish() == undisturbed_training


@pytest.mark.slow
def test_a_drill_replays_a_copy_of_the_job_and_the_page_says_ready(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=2, nics=1))
    done = engine.run("drill", "latest:train", "--same-step", "--json")
    assert done.code == 0, done
    assert done.json["same_step"]["skipped_steps"] > 5 < done.json["same_step"]["compared_tensors"]
    engine.ok("status-page", "--output", page := engine.folder / "page.html")
    assert "<dt>Same-step recovery</dt><dd>ready</dd>" in page.read_text()
    assert cluster.finish() == undisturbed_training


@pytest.mark.slow
def test_steps_up_to_a_checkpoint_are_computed(engine, make_lab):
    cluster = protected(engine, make_lab(nodes=3, nics=1), saving_script(engine))
    (engine.folder / "save").touch()
    cluster.wait_steps(20)
    cluster.lab.kill("n2")
    replay = recover(cluster)["same_step"]
    assert (replay["steps_lost"], "saving.py" in replay["reason"]) == (0, True), replay
    assert replay["computed_steps"] >= STEPS > replay["skipped_steps"] > 0


@pytest.mark.slow
def test_the_command_and_the_spare_die_in_the_replay(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=4, nics=1))
    cluster.wait_steps(2 * STEPS)
    cluster.lab.kill("n2")
    recover_until(cluster, lambda: "skipping" in phases(cluster))
    assert "not proven" in str(engine.run("take", "train", "--force", "--json").json)
    cluster.lab.kill("n3")
    assert "proven" not in phases(cluster)
    report = recover(cluster)
    assert report["same_step"]["steps_lost"] == 0, report
    assert report["same_step"]["skipped_steps"] > STEPS
    assert cluster.finish() == undisturbed_training


def mirrored(engine, lab) -> Cluster:
    return protected(engine, lab, (*TRAINING, "--fsdp"), ("--mirror", "auto"))


@pytest.mark.slow
def test_a_second_recover_finds_the_mirrors_versions_after_the_spare_has_died(engine, make_lab):
    cluster = mirrored(engine, make_lab(nodes=4, nics=1))
    cluster.lab.kill("n2")
    recover_until(cluster, lambda: "skipping" in phases(cluster))
    cluster.lab.kill("n3")
    replay = recover(cluster)["same_step"]
    assert (replay["steps_lost"], replay["skipped_steps"] > 0) == (0, True), replay
    assert replay["lost_state_bytes"] > 10 * replay["disk_bytes"]
    cluster.wait_steps(5)


@pytest.mark.slow
def test_a_drill_replays_from_the_mirror(engine, make_lab):
    mirrored(engine, make_lab(nodes=2, nics=1))
    done = engine.run("drill", "latest:train", "--same-step", "--json")
    assert done.code == 0, done
    assert done.json["same_step"]["skipped_steps"] > 5 < done.json["same_step"]["compared_tensors"]
