"""Nodes of a real training die, and it goes on at the same step, with the losses of an undisturbed run."""

from __future__ import annotations

import json
import os
import subprocess

import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster as Agents
from cw_snapshot.coordinator.cluster.hook_states import has_unskippable_step
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from tests.engine import COMMAND, eventually
from tests.lab.cluster import TRAINING, Cluster

pytestmark = [pytest.mark.lab, pytest.mark.root]

STEPS = 25


def protected(engine, lab, program=TRAINING) -> Cluster:
    cluster = Cluster(engine, lab, program)
    cluster.train("n1,n2", run=("--nproc-per-node", "1", "--same-step"))
    cluster.take("--max-pause", "60s")
    cluster.wait_steps(STEPS)
    return cluster


def recover(cluster):
    done = cluster.engine.run("recover", "train", "--wait", "100s", "--json")
    assert done.code == 0, (done, *cluster.logs())
    return done.json


def rescued(cluster, pattern):
    return list((cluster.lab.folder / "nodes").glob(f"*/same-step/train/*/{pattern}"))


def recover_until(cluster, condition):
    """Kill a `recover` once `condition` holds."""
    with subprocess.Popen([COMMAND, "recover", "train"], env=cluster.engine.environment) as command:
        try:
            eventually("the recovery is that far", condition, 100)
        finally:
            command.kill()


@pytest.mark.timeout(900)
@pytest.mark.quick("same-step")
def test_no_step_is_lost_in_two_deaths_nor_is_a_damaged_rescue_used(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=5, nics=1))
    assert engine.ok("ps", "--json").json["cluster_jobs"][0]["same_step"] == "ready"
    skipped = 0
    for node in ("n2", "n1"):  # the second one before the next take
        cluster.lab.kill(node)
        report = recover(cluster)
        assert report["same_step"]["steps_lost"] == 0, report
        assert skipped < (skipped := report["same_step"]["skipped_steps"]) > report["redone_steps"]
        assert not rescued(cluster, "*")
        cluster.wait_steps(10)

    cluster.take("--max-pause", "60s")
    cluster.wait_steps(STEPS)
    cluster.lab.kill("n3")
    recover_until(cluster, lambda: len(rescued(cluster, "tensors-*")) == 2)
    for path in rescued(cluster, "tensors-*"):
        os.truncate(path, path.stat().st_size - 1)
    report = recover(cluster)
    assert report["same_step"]["steps_lost"] is None
    assert "the rescued tensors can't be installed" in report["same_step"]["reason"]
    assert cluster.finish() == undisturbed_training


@pytest.mark.slow
def test_a_drill_replays_a_copy_of_the_job_and_the_page_says_ready(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=2, nics=1))
    done = engine.run("drill", "latest:train", "--same-step", "--json")
    assert done.code == 0, done
    assert done.json["same_step"]["skipped_steps"] > 5
    engine.ok("status-page", "--output", page := engine.folder / "page.html")
    assert "<dt>Same-step recovery</dt><dd>ready</dd>" in page.read_text()
    assert cluster.finish() == undisturbed_training


@pytest.mark.slow
def test_steps_up_to_a_checkpoint_are_computed_and_a_policy_would_take_after_it(engine, make_lab):
    script, save = engine.folder / "saving.py", engine.folder / "save"
    saving = f"if rank == 0 and os.path.exists('{save}'): "
    saving += f"torch.save(model.state_dict(), args.out / 'weights'); os.remove('{save}')"
    script.write_text(TRAINING[0].read_text().replace("step += 1\n", f"step += 1\n{' ' * 16}{saving}\n"))
    cluster = protected(engine, make_lab(nodes=3, nics=1), (script, *TRAINING[1:]))
    job, agents = ClusterJobStore(engine.state).find("train"), Agents.load(cluster.lab.cluster_file)
    assert not has_unskippable_step(job, agents)
    save.touch()
    cluster.wait_steps(20)
    assert has_unskippable_step(job, agents)
    cluster.lab.kill("n2")
    replay = recover(cluster)["same_step"]
    assert (replay["steps_lost"], "saving.py" in replay["reason"]) == (0, True), replay
    assert replay["computed_steps"] >= STEPS > replay["skipped_steps"] > 0


@pytest.mark.slow
def test_the_command_and_the_spare_die_in_the_replay(engine, make_lab, undisturbed_training):
    cluster = protected(engine, make_lab(nodes=4, nics=1))

    def phases():
        return {json.loads(line)["phase"] for path in rescued(cluster, "progress-*") for line in path.open()}

    cluster.wait_steps(2 * STEPS)
    cluster.lab.kill("n2")
    recover_until(cluster, lambda: "skipping" in phases())
    assert "not proven" in str(engine.run("take", "train", "--force", "--json").json)
    cluster.lab.kill("n3")
    assert "proven" not in phases()
    report = recover(cluster)
    assert report["same_step"]["steps_lost"] == 0, report
    assert report["same_step"]["skipped_steps"] > STEPS
    assert cluster.finish() == undisturbed_training
