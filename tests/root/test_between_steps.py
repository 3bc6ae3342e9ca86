"""A take cuts a torch job between two steps. torch, its allocator and criu are real; CUDA is a stand-in."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from cw_snapshot.snapshot.gpu.nccl.control import NcclRanks
from cw_snapshot.snapshot.kernel import tree
from tests.support import fake_gpu, real_nccl
from tests.support.between_steps import JOB, PERIOD, assert_undisturbed, cuts, one_gpu
from tests.support.engine import COMMAND, Engine, eventually, losses

pytestmark = [pytest.mark.root, real_nccl.needed]

SMI = """#!/bin/sh
used=800
grep -qs ^lock {journal} && used=100
grep -qs ^checkpoint {journal} && used={afterwards}
echo {gpu}, Fake 1, 1024, $used, $((1024 - used)), Disabled
"""
"""The job has 800 MiB at preflight, and 100 MiB at the lock."""
POLICY = """
version: 1
policies:
  - name: all
    selector: {job_id: "*"}
    schedule: {every: 1d, start_after: 0}
    gpu: true
"""


class SteppingJob:
    def __init__(self, engine: Engine, python: list[str]) -> None:
        self.engine = engine
        self.out = engine.folder / "out"
        command = [*python, JOB, "--out", self.out, "--slow-while", "unused"]
        engine.job("train", command, "--gpu", "--between-steps")
        self.trains(PERIOD + 1)

    def trains(self, more: int = 3) -> None:
        def steps() -> int:
            assert self.engine.running(), self.engine.log("train")
            return len(losses(self.out).get(0, ()))

        before = steps()
        eventually("it trains on", lambda: steps() >= before + more)

    def take(self) -> Any:
        return self.engine.ok("take", "train", "--gpu", "--json").json

    def ranks(self) -> NcclRanks:
        return NcclRanks(member.pid for member in tree.find(self.engine.root("train")).living)


@pytest.fixture
def job(engine: Engine, cuda_torch: dict[str, str]) -> Iterator[SteppingJob]:
    with one_gpu(engine, cuda_torch) as python:
        yield SteppingJob(engine, python)


@pytest.mark.quick("between-steps")
def test_the_cache_is_left_out_and_the_losses_stay(job: SteppingJob) -> None:
    assert not (job.out / "zeroed").exists()
    ((code, evidence),) = cuts(job.take())
    assert code == "cut-between-steps", evidence
    step, held, kept, _ = map(int, re.findall(r"\d+", evidence))
    assert held - kept >= 64
    job.trains()
    assert (job.out / "zeroed").exists()
    job.engine.stop("train")
    reached = len(losses(job.out)[0])
    job.engine.restore("latest:train", "--files", "keep")
    job.trains(PERIOD)
    assert losses(job.out)[0][reached].split()[1] == str(step), "it goes on after that step's optimizers"
    assert_undisturbed(job.out)


@pytest.mark.slow
@pytest.mark.parametrize("code", ["cut-between-steps", "cut-within-step"])
def test_a_restore_demands_room_for_the_cache(job: SteppingJob, code: str) -> None:
    """The next step allocates the cache again. A trim that has failed may have freed it too."""
    engine, journal = job.engine, job.engine.folder / "journal"
    if code == "cut-within-step":
        (job.out / "break-trim").touch()
        job.trains()
    journal.touch()
    engine.environment["FAKE_CUDA_JOURNAL"] = str(journal)
    smi = engine.folder / "nvidia-smi"
    smi.write_text(SMI.format(journal=journal, gpu=fake_gpu.GPU, afterwards=0))
    assert [found for found, _ in cuts(job.take())] == [code]
    assert "checkpoint" in journal.read_text()
    engine.stop("train")
    smi.write_text(SMI.format(journal=journal, gpu=fake_gpu.GPU, afterwards=500))
    refused = engine.run("restore", "latest:train", "--files", "keep", "--json")
    assert refused.code == 3 and "gpus-differ" in refused.out and "800 MiB are needed" in refused.out


@pytest.mark.slow
def test_a_policys_take_follows_the_jobs_option(job: SteppingJob) -> None:
    engine = job.engine
    file, told = engine.folder / "policy.yaml", engine.folder / "told"
    file.write_text(POLICY)
    with told.open("wb") as log:
        variables = engine.environment | {"CW_SNAPSHOT_MAX_PAUSE": "60s"}
        engine.other_process([COMMAND, "policy", "run", file], env=variables, stderr=log)
    eventually("the policy tells the cut", lambda: "two steps" in told.read_text())
    assert "train: note: the job was cut between two steps" in told.read_text()
    job.trains()
    assert_undisturbed(job.out)


@pytest.mark.slow
def test_a_job_that_evaluates_is_taken_as_any_other(job: SteppingJob) -> None:
    job.engine.environment["CW_SNAPSHOT_STEP_WAIT"] = "0"
    assert cuts(job.take()) == [("cut-within-step", "the setting `step_wait` is 0")]
    job.engine.environment["CW_SNAPSHOT_STEP_WAIT"] = "1s"
    (job.out / "evaluate").touch()
    eventually("it evaluates", (job.out / "evaluates").exists)
    ((code, evidence),) = cuts(job.take())
    assert code == "cut-within-step"
    assert "reached no common end of a step in 1." in evidence
    (job.out / "evaluate").unlink()
    job.trains()
    assert_undisturbed(job.out)


@pytest.mark.slow
@pytest.mark.parametrize("commands", [(), ("freeze 300",), ("freeze 300", "arm 1000", "trim")], ids=str)
def test_a_rank_that_hears_nothing_more_goes_on(job: SteppingJob, commands: tuple[str, ...]) -> None:
    ranks = job.ranks()
    eventually("it stands", lambda: ranks.send("seek 300")[0]["steps"]["stands"])
    for command in commands:
        ranks.send(command)
    job.trains()
    assert_undisturbed(job.out)


@pytest.mark.slow
def test_a_take_that_is_killed_while_it_waits_for_a_step(job: SteppingJob) -> None:
    job.engine.environment["CW_SNAPSHOT_NCCL_TIMEOUT"] = "4s"
    ranks = job.ranks()
    with job.engine.start("take", "train", "--gpu", "--max-pause", "60s") as take:
        eventually("it stands", lambda: ranks.send("status")[0]["steps"]["stands"], pause=0.001)
        take.send_signal(signal.SIGKILL)
    job.trains()
    assert cuts(job.take())[0][0] == "cut-between-steps"
    job.trains()
    assert_undisturbed(job.out)


def test_it_needs_gpu(engine: Engine) -> None:
    for option in ("--between-steps", "--label=between-steps=on"):
        done = engine.run("run", "--job-id", "train", option, "--", "true")
        assert done.code == 2
        assert "give --gpu too" in done.err
