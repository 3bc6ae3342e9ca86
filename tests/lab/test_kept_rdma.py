"""Takes, restores and migrations that keep the real NCCL's communicators over our net plugin's RDMA.

criu can't dump the stand-in's device files. The stand-in for CUDA reports a dma-buf that is open at a
checkpoint as a misuse, which fails the job's next check.
"""

from __future__ import annotations

from contextlib import suppress

import pytest

from cw_snapshot.snapshot.kernel import procfs
from tests.lab.conftest import MakeLab
from tests.support import real_nccl
from tests.support.fake_nccl.harness import TAKE, NcclJob
from tests.support.lab.nccl_rdma import DEVICE_FILE, DEVICES, RdmaNodes, job
from tests.support.rdma_fabric import Fabric

__all__ = ["job"]  # a fixture

pytestmark = [pytest.mark.lab, pytest.mark.root, real_nccl.needed]

GPU_DIRECT = {"FAKE_CUDA_DMABUF": "1", "NCCL_NET_GDR_LEVEL": "SYS"}


def kept_job(job: NcclJob, make_lab: MakeLab, link: str) -> RdmaNodes:
    job.keep_communicators()
    nodes = RdmaNodes(job, make_lab, link=link)
    nodes.leave_the_choice_to_us()
    return nodes


def proxy_threads(job: NcclJob) -> set[tuple[int, str]]:
    """Ranks, and thread ids inside their namespace. A communicator that is made again has other threads."""
    found = set()
    for rank in range(job.size):
        for tid in procfs.thread_ids(job.rank(rank)):
            with suppress(procfs.ProcessGoneError):  # the plugin's helpers are short-lived
                if procfs.read_stat(tid).comm.startswith("NCCL Prog"):
                    found.add((rank, procfs.status(tid)["NSpid"].split()[-1]))
    return found


def holds(job: NcclJob, name: str) -> bool:
    return any(name in one.target for one in procfs.descriptors(job.rank(0)))


@pytest.mark.slow
@pytest.mark.parametrize(("link", "each", "direct"), [("ib", 1, True), ("roce", 2, False)])
def test_take_restore_and_migrate(
    job: NcclJob, make_lab: MakeLab, link: str, each: int, direct: bool
) -> None:
    nodes = kept_job(job, make_lab, link)
    job.engine.environment |= GPU_DIRECT if direct else {}
    job.start("1f1b", each, "n1,n2")
    at_start = proxy_threads(job)
    assert at_start and holds(job, DEVICE_FILE) and holds(job, "dmabuf") == direct
    assert "nccl-not-kept" not in str(job.take())
    nodes.carry_the_job("n1", "n2")
    job.restore("--nodes", "n3,n1")
    nodes.carry_the_job("n3", "n1")
    assert nodes.rails(0) == DEVICES["n3"].split()
    nodes.migrate("n3", "n2")
    nodes.carry_the_job("n2", "n1")
    assert (proxy_threads(job), holds(job, "dmabuf")) == (at_start, direct)
    job.ends_well()


@pytest.mark.slow
def test_dmabufs_that_the_driver_refuses(job: NcclJob, make_lab: MakeLab) -> None:
    """Before the dump that costs one take, and the next destroys. Afterwards it is the job's end."""
    nodes = kept_job(job, make_lab, "ib")
    job.engine.environment |= GPU_DIRECT
    job.start("dp", 1, "n1,n2")
    job.driver_faults.write_text("dmabuf 1 1 once\n")
    done = job.engine.run(*TAKE)
    assert done.code not in (0, 10) and "does not export" in done.out, done
    job.trains()
    report = str(job.take())
    assert "nccl-not-kept" in report and "holds a dma-buf" in report
    nodes.fabric.set("n2/*", fail_dmabuf=-1)
    job.take_fails(10, "can't register the job's memory")
    assert not [line for line in job.log() if line.startswith("wrong")]


@pytest.mark.slow
def test_nccls_own_infiniband_is_destroyed(job: NcclJob) -> None:
    """On our stand-in for NCCL 2.30.7, since the verbs library serves no older release."""
    fabric = Fabric(job.engine.folder / "fabric", link="ib")
    job.use_stand_in()
    job.keep_communicators()
    job.engine.environment |= {
        **fabric.env("a"),
        "SYSFS_PATH": str(fabric.sysfs("a")),
        "NCCL_IB_DISABLE": "0",
    }
    job.start("dp", 2)
    report = str(job.take())
    assert "nccl-not-kept" in report and "NCCL's own InfiniBand" in report
    job.ends_well()
