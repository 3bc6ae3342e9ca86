"""Ranks on two nodes are cut at the same step. Only CUDA is a stand-in."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.support import real_nccl
from tests.support.between_steps import JOB, assert_undisturbed, cuts, python_with, with_kernels
from tests.support.engine import eventually, losses
from tests.support.gpu_verdicts import store_verdict
from tests.support.lab.nccl_torch import TWO_NODES, Training, job

__all__ = ["job"]  # fixtures

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow, real_nccl.needed]


def start(job: Training, *options: str) -> None:
    run = ("--gpu", "--between-steps", "--nproc-per-node", "1", *options)
    job.train("n1,n2", *python_with(with_kernels(job.variables)), run=run)


def steps_of_cut(report: Any) -> list[int]:
    found = sorted(cuts(report))
    assert [code for code, _ in found] == ["cut-between-steps"] * 2, found
    return [int(re.findall(r"after step (\d+)", evidence)[0]) for _, evidence in found]


def test_takes_a_restore_and_a_migration(job: Training) -> None:
    job.program = (JOB,)
    start(job)
    for _ in range(3):
        first, second = steps_of_cut(job.take("--gpu"))
        assert first == second + 3, "rank 0 has made three steps alone"
        job.wait_steps(2)
    job.kill()
    reached = {rank: len(lines) for rank, lines in losses(job.out).items()}
    job.restore("latest:train", "n3,n1")
    job.wait_steps(5)
    assert {lines[reached[rank]].split()[1] for rank, lines in losses(job.out).items()} == {str(second)}

    steps_of_cut(job.engine.ok("migrate", "train", "--gpu", "--from", "n1", "--to", "n2", "--json").json)
    job.wait_steps(5)

    (job.out / "evaluate").touch()
    eventually("it evaluates", (job.out / "evaluates").exists)
    job.engine.environment["CW_SNAPSHOT_STEP_WAIT"] = "1s"
    assert [code for code, _ in cuts(job.take("--gpu"))] == ["cut-within-step"] * 2
    (job.out / "evaluate").unlink()
    job.wait_steps(5)
    assert_undisturbed(job.out)


def test_beside_the_same_step_hook(job: Training) -> None:
    job.program = (JOB, "--no-steps-alone")
    start(job, "--same-step")

    def is_ready() -> bool:
        return job.engine.ok("ps", "--json").json["cluster_jobs"][0]["same_step"] == "ready"

    # The first steps can't be skipped, so a job that has just started is not ready yet.
    eventually("same-step recovery is ready", is_ready)
    assert len(set(steps_of_cut(job.take("--gpu")))) == 1
    job.wait_steps(10)
    assert is_ready()
    assert not [line for line in job.logs() if "same-step recovery is off" in line]
    assert_undisturbed(job.out)


def test_with_fsdp2(job: Training) -> None:
    job.program = (JOB, "--sharded")
    start(job)
    assert len(set(steps_of_cut(job.take("--gpu")))) == 1
    job.wait_steps(5)
    job.kill()
    job.restore("latest:train", "n3,n1")
    job.wait_steps(5)
    assert_undisturbed(job.out)


@pytest.mark.parametrize(
    ("training", "communicators"), [("graph", "kept"), ("pipeline", "kept"), ("pipeline", "recreated")]
)
def test_chosen_by_a_verdict(job: Training, training: str, communicators: str) -> None:
    store_verdict(job.engine, job.lab, without=["keep-communicators"] * (communicators != "kept"))
    if training == "graph":
        job.use_graph()
    else:
        job.program += ("--optimizers",)
    for report in job.disturb(TWO_NODES, world=2, takes=3, restore_every=2):
        assert len(set(steps_of_cut(report))) == 1
        assert report["communicators"] == communicators
    job.assert_undisturbed()


def test_a_capture_turns_the_same_step_hook_off(job: Training) -> None:
    store_verdict(job.engine, job.lab)
    job.use_graph()
    job.run_options += ("--same-step",)
    (report,) = job.disturb(TWO_NODES, world=2, takes=1, restore_every=2)
    assert "--same-step with NCCL calls in CUDA graphs" in str(report["findings"])
    assert "the script captures a CUDA graph" in job.engine.ok("ps").err
    job.assert_undisturbed()
