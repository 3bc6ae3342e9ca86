"""A torch training that keeps its communicators loses a node. Only CUDA is a stand-in."""

from __future__ import annotations

import pytest

from tests.support import real_nccl
from tests.support.between_steps import JOB, assert_undisturbed, python_with, with_kernels
from tests.support.lab.cluster import by_step
from tests.support.lab.nccl_torch import Training, job

__all__ = ["job"]  # a fixture

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow, real_nccl.needed]

KEEP = ("--gpu", "--keep-communicators", "--nproc-per-node", "1")
KEPT = "NCCL's communicators: kept"


@pytest.fixture(autouse=True)
def new_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before the lab is made: a restore asks the agents' driver too."""
    monkeypatch.setenv("FAKE_CUDA_VERSION", "13030")


def says(job: Training, *words: str) -> str:
    done = job.engine.ok(*words)
    return done.err + done.out


def lose(job: Training, node: str) -> str:
    """Recover from its death, and train beyond the step at which it died."""
    job.lab.kill(node)
    reached = len(by_step(job.out)[0])
    said = says(job, "recover", "train", "--proof-timeout", "100s")
    while len(by_step(job.out)[0]) <= reached + 1:
        job.wait_steps(1)
    return said


def test_spares_replace_one_dead_node_after_another(job: Training) -> None:
    job.variables["FAKE_CUDA_VERSION"] = "13030"
    job.reference_nodes = "n3,n2"
    job.train("n1,n2", *job.python("calls"), run=KEEP)
    assert KEPT in says(job, "take", "train", "--gpu")
    assert KEPT in job.engine.ok("show", "latest:train").out
    job.wait_steps(2)
    assert "n2 -> n3" in lose(job, "n2")
    job.lab.revive("n2")
    assert "tree 0: n1 -> n3" in lose(job, "n1")  # where the other ends of its connections were
    assert KEPT in says(job, "take", "train", "--gpu")
    job.wait_steps(2)
    job.assert_undisturbed()


def test_with_cuts_between_steps_and_the_same_step_hook(job: Training) -> None:
    job.variables["FAKE_CUDA_VERSION"] = "13030"
    job.program = (JOB, "--no-steps-alone")
    python = python_with(with_kernels(job.variables))
    job.train("n1,n2", *python, run=(*KEEP, "--between-steps", "--same-step"))
    said = says(job, "take", "train", "--gpu")
    assert KEPT in said and "NCCL down" not in said and "between two steps" in said
    job.wait_steps(2)
    assert "n2 -> n3" in lose(job, "n2")
    assert KEPT in says(job, "take", "train", "--gpu")
    job.wait_steps(2)
    assert_undisturbed(job.out)
