"""A job that shares GPU memory outside NCCL is refused, and not lost to the driver."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.support import real_nccl
from tests.support.engine import COMMAND, Engine, eventually
from tests.support.fake_nccl.harness import JOB, TAKE, NcclJob, nccl_job
from tests.support.root.gpu_sharing import SharingJob

pytestmark = [pytest.mark.root, real_nccl.needed]


@pytest.fixture
def machine(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        yield made


@pytest.mark.quick("P13")
def test_shared_memory_refuses_a_take_until_it_is_released(machine: NcclJob) -> None:
    job = SharingJob(machine, "--gpu")
    # A take that got as far as the lock would end with another error.
    machine.driver_faults.write_text("lock -1 1\n")
    for route in ("link", "dlsym", "proc"):
        for what, noun in (("import", "1 imported allocation"), ("multicast", "1 multicast object")):
            job.order(f"{what} {route}")
            machine.take_fails(3, "preflight-refused", f"{noun} of {job.library}", "--tp-comm-overlap")
            job.order(f"release {route}")
    job.order("import proc")
    assert job.engine.run(*TAKE, "--force", "--stop").code == 3
    job.order("release link")
    machine.driver_faults.unlink()
    assert "gpu-unwatched" not in job.engine.ok(*TAKE).out
    job.trains()


def test_memory_that_is_shared_after_preflight_is_found_at_the_lock(machine: NcclJob) -> None:
    job = SharingJob(machine, "--gpu")
    faults = machine.driver_faults
    faults.write_text("lock -1 0 once\nlock -1 wait\n")  # the first rule leaves a file
    take = job.engine.other_process([COMMAND, *TAKE], env=job.engine.environment, stdout=subprocess.PIPE)
    try:
        eventually("the take asks for the lock", lambda: list(faults.parent.glob(f"{faults.name}.*")))
        job.order("import dlsym")
    finally:
        faults.unlink()
    error = json.loads(take.communicate()[0])
    assert (take.returncode, error["code"]) == (3, "gpu-memory-shared")
    assert str(job.library) in error["evidence"][0]
    job.trains()
    assert not job.engine.snapshots()


def test_a_restored_job_is_still_watched(machine: NcclJob) -> None:
    job = SharingJob(machine, "--gpu")
    job.engine.ok(*TAKE, "--stop")
    job.engine.restore(f"latest:{JOB}")
    job.order("import link")
    machine.take_fails(3, "preflight-refused", "1 imported allocation")
    job.trains()


def test_a_take_warns_of_a_job_that_it_cannot_watch(machine: NcclJob) -> None:
    job = SharingJob(machine)
    assert "can't see whether the process shares GPU memory" in job.engine.ok(*TAKE, "--plan").out
