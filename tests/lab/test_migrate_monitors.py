"""A job over NCCL migrates with the monitors beside its ranks."""

from __future__ import annotations

import sys

import pytest

from tests.support.fake_nccl.harness import JOB, NcclJob
from tests.support.lab.migrate_gpu import job, move, nodes  # noqa: F401
from tests.support.monitors import programs

pytestmark = [pytest.mark.lab, pytest.mark.root]
PARTS = ("linked", "loop", "forked")


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
def test_monitors_move_with_their_ranks(job: NcclJob) -> None:  # noqa: F811
    fakes = job.engine.folder / "fakes"
    folder = programs.build(job.engine.folder / "monitors")
    monitors = f"LD_LIBRARY_PATH={folder} {sys.executable} -IS {programs.JOB} {folder} {' '.join(PARTS)}"
    job.folder.mkdir()
    job.size = 2
    script = f"{monitors} & exec {fakes}/nccl_job dp {job.folder} 2 $NODE_RANK 1"
    job.engine.job(JOB, ["sh", "-c", script], "--gpu", "--nodes", "n1,n2")
    job.trains()
    move(job, "n2", "n3", staying=0)
    (log,) = (job.logs / "n2").rglob("output.log")  # a migrated tree keeps its log
    before = len(log.read_text().splitlines())
    job.wait(
        "they go on",
        lambda: set(PARTS) <= {line.split()[0] for line in log.read_text().splitlines()[before:]},
    )
    job.take()
    assert not [line for line in job.log() if " error " in line]
