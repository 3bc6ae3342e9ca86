"""Trainings whose state has no replica lose a node, and go on at the same step from the mirror."""

from __future__ import annotations

import fcntl
import os
import random
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download

from tests.support.build import JOBS
from tests.support.engine import eventually, losses
from tests.support.gpu_verdicts import store_verdict
from tests.support.lab.cluster import Cluster, by_step
from tests.support.lab.nccl_torch import job

__all__ = ["job"]  # fixtures

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow]

SURVEY_PYTHON = Path(__file__).parents[2] / ".venv/survey/bin/python"
"""It has DeepSpeed."""
SEED = os.environ.get("SHARDED_SEED", "")
NODES = ("n1", "n2", "n3")
TAKEN_AT, MIRRORED_AT, MOST_STEPS = 5, 8, 40


class PacedTraining(Cluster):
    """A job that makes only the steps which the test allows, since each step of distilgpt2 is costly."""

    step = 0
    steps_in_take = False
    """A take that cuts between steps needs a step to end."""

    def allow(self, step: int, *, end: bool = False) -> None:
        self.step = step
        (part := self.engine.folder / "steps.part").write_text(f"{step} end" if end else str(step))
        part.rename(self.engine.folder / "steps")

    def advance(self, step: int, *, end: bool = False) -> None:
        self.allow(step, end=end)
        wanted = "final" if end else str(step)

        def arrived() -> int:
            assert step > TAKEN_AT or not any("Error: " in line for line in self.logs()), "it has failed"
            return sum(any(line.split()[1] == wanted for line in one) for one in losses(self.out).values())

        try:
            eventually(f"step {wanted}", lambda: arrived() == len(NODES), 300, 0.1)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *self.logs()])) from error

    def start(self, name: str, out: Path, nodes: Iterable[str], *options: str) -> None:
        command = [*self.program, "--out", out, "--steps-in", self.engine.folder / "steps"]
        self.engine.job(name, command, "--nodes", ",".join(nodes), "--nproc-per-node", "1", *options)

    def status(self) -> dict:
        return self.engine.ok("ps", "--json").json["cluster_jobs"][0]

    def survive_a_death(self, seed: str, *options: str) -> None:
        self.allow(TAKEN_AT)
        self.start("train", self.out, NODES, "--mirror", "4GiB", *options)
        self.advance(TAKEN_AT)
        with ThreadPoolExecutor() as pool:
            taking = pool.submit(self.take, "--max-pause", "120s")
            while self.steps_in_take and not taking.done():
                self.advance(self.step + 1)
            self.taken = taking.result()
        later = self.step - TAKEN_AT
        while self.step < MIRRORED_AT + later or (status := self.status())["same_step"] != "ready":
            assert self.step < MOST_STEPS + later, status["same_step"]
            began = time.monotonic()
            self.advance(self.step + 1)
            seconds = time.monotonic() - began
        chance = random.Random(seed + SEED)  # noqa: S311
        self.allow(self.step + 2)
        time.sleep(chance.uniform(0, 2 * seconds))
        self.lab.kill(dead := chance.choice(NODES))
        self.allow(self.step + 3)  # the proof needs two steps
        done = self.engine.run("recover", "train", "--proof-timeout", "100s", "--json")
        assert done.code == 0, (done, *self.logs())
        print(replay := done.json["same_step"])
        assert (replay["steps_lost"], replay["skipped_steps"] > 0) == (0, True), replay
        self.advance(self.step, end=True)
        assert self.engine.run("wait", "train").code == 0, self.logs()
        reference = self.engine.folder / "reference"
        self.start("reference", reference, (one.name for one in self.lab.plan.members if one.name != dead))
        assert self.engine.start("wait", "reference").wait() == 0, self.logs()
        assert by_step(self.out) == by_step(reference)


@pytest.fixture
def memory_for_model(model: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Run one test with distilgpt2 at a time. Its ranks, mirrors and shadows need about 12 GiB, so two such
    tests would exhaust a machine with 24 GiB.
    """
    with (tmp_path_factory.getbasetemp().parent / "sharded-distilgpt2.lock").open("w") as lock:
        if model != "tiny":
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@pytest.mark.usefixtures("memory_for_model")
@pytest.mark.parametrize("model", ["tiny", "distilgpt2"])
@pytest.mark.parametrize("framework", ["fsdp2", "zero-redundancy", "deepspeed"])
def test_no_step_is_lost(engine, make_lab, framework, model):
    """SHARDED_SEED chooses other moments and nodes."""
    python = SURVEY_PYTHON if framework == "deepspeed" else Path(sys.executable)
    assert python.exists(), "run scripts/survey --install"
    if model != "tiny":  # the lab's nodes can't download it
        snapshot_download(
            "distilbert/distilgpt2", allow_patterns=["config.json", "model.safetensors", "tokenizer*.json"]
        )
    program = (python, JOBS / "sharded_gpt2.py", framework, *(["--tiny"] if model == "tiny" else []))
    PacedTraining(engine, make_lab(nodes=len(NODES) + 1, nics=1), program).survive_a_death(framework)


@pytest.mark.parametrize("job", [len(NODES) + 1], indirect=True)
@pytest.mark.parametrize("communicators", ["recreated", "kept"])
def test_no_step_is_lost_over_nccl(job, communicators):
    if communicators == "kept":
        store_verdict(job.engine, job.lab)
    program = (*job.python("calls"), JOBS / "sharded_nccl.py")
    training = PacedTraining(job.engine, job.lab, program)
    training.steps_in_take = communicators == "kept"
    training.survive_a_death("nccl", "--gpu")
    assert training.taken["communicators"] == communicators
    assert ("cut-between-steps" in str(training.taken["findings"])) == (communicators == "kept")
