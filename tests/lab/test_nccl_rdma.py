"""Takes, restores and migrations of jobs whose NCCL uses our net plugin over RDMA.

NCCL, criu and the plugin are real. CUDA and libibverbs are stand-ins, and each node has other RDMA devices.
"""

from __future__ import annotations

import pytest

from cw_snapshot.snapshot.kernel import procfs
from tests.lab.conftest import MakeLab
from tests.support import real_nccl
from tests.support.engine import eventually
from tests.support.fake_nccl.harness import JOB, NcclJob, slow
from tests.support.job_checks import OFTEN
from tests.support.lab.nccl_rdma import DEVICE_FILE, DEVICES, RdmaNodes, connect, job, without_choice
from tests.support.lab.nccl_torch import Training
from tests.support.lab.nccl_torch import job as torch_job  # noqa: F401

__all__ = ["job"]  # fixtures

pytestmark = [pytest.mark.lab, pytest.mark.root, real_nccl.needed]


@pytest.mark.parametrize(("link", "finalizes"), [("ib", True), slow("roce", False)])
@pytest.mark.quick("gpu-migration", "rdma-snapshots")
def test_take_restore_and_migrate(job: NcclJob, make_lab: MakeLab, link: str, finalizes: bool) -> None:
    nodes = RdmaNodes(job, make_lab, link=link)
    if finalizes:
        nodes.leave_the_choice_to_us()
    else:
        nodes.without_finalize()
    job.start("1f1b", 1, "n1,n2")
    assert sum("through our net plugin" in line for line in job.log()) == finalizes
    assert DEVICE_FILE in [one.target for one in procfs.descriptors(job.rank(0))]
    job.take()
    nodes.carry_the_job("n1", "n2")
    job.restore("--nodes", "n3,n1")
    nodes.carry_the_job("n3", "n1")
    assert nodes.rails(0) == DEVICES["n3"].split()
    nodes.migrate("n3", "n2")
    nodes.carry_the_job("n2", "n1")
    assert nodes.rails(0) == DEVICES["n2"].split()
    job.ends_well()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["down", "fatal", "tx_loss"])
def test_a_rail_is_dead_during_a_take_and_a_restore(job: NcclJob, make_lab: MakeLab, fault: str) -> None:
    """It keeps its place among NCCL's devices, and is used again when it is mended."""
    nodes = RdmaNodes(job, make_lab, nodes=2)
    job.start("dp", 1, "n1,n2")
    nodes.fabric.set("n2/mlx5_0", **{fault: 100 if fault == "tx_loss" else 1})
    job.trains()
    job.take()
    job.restore("--nodes", "n1,n2")
    nodes.carry_the_job("n1", "n2")
    assert nodes.rails(1) == DEVICES["n2"].split()
    nodes.fabric.mend()
    nodes.fabric.set("n2/mlx5_1", down=1)
    job.trains()
    job.ends_well()


@pytest.mark.slow
def test_unfit_nodes_are_refused_before_anything_is_touched(job: NcclJob, make_lab: MakeLab) -> None:
    nodes = RdmaNodes(job, make_lab, nodes=4)
    job.engine.environment["NCCL_IB_HCA"] = "mlx5"
    job.start("dp", 1, "n1,n2")
    pids = job.processes()
    for node, evidence in (("n3", "NCCL_IB_HCA=mlx5"), ("n4", "2 ports")):
        done = job.engine.run("migrate", JOB, "--gpu", "--from", "n2", "--to", node, "--json")
        assert (done.code, done.json["code"]) == (3, "rdma-ports-missing") and evidence in done.out, done
    nodes.fabric.set("n2/*", down=1)
    job.take_fails(3, "no RDMA port of the job has a link")
    nodes.fabric.mend()
    job.trains()
    assert job.processes() == pids
    job.take("--stop")
    job.is_gone()
    done = job.engine.run("restore", f"latest:{JOB}", "--nodes", "n1,n4", "--json")
    assert (done.code, done.json["code"], job.processes()) == (3, "rdma-ports-missing", []), done
    job.restore("--nodes", "n2,n1")


@pytest.mark.slow
def test_a_node_whose_ports_are_down_puts_the_job_on_tcp(job: NcclJob, make_lab: MakeLab) -> None:
    nodes = RdmaNodes(job, make_lab, nodes=4)
    nodes.leave_the_choice_to_us()
    nodes.fabric.set("n2/*", down=1)
    job.engine.environment |= OFTEN
    job.start("splits", 2, "n1,n2")
    eventually("ps warns", lambda: "no RDMA port is active" in job.engine.ok("ps").err)
    assert any("NCCL RUNS ON TCP" in line and "no RDMA port is active" in line for line in job.log())
    assert "no RDMA port is active" in str(job.take())
    job.restore("--nodes", "n4,n3")
    assert not nodes.fabric.get("*", "writes_imm")
    job.ends_well()


@pytest.mark.slow
def test_nccl_opens_devices_beside_the_plugin(job: NcclJob, make_lab: MakeLab) -> None:
    """It does that for its GPU-driven networking, unless NCCL_IB_DISABLE is set."""
    RdmaNodes(job, make_lab, nodes=2)
    job.engine.environment["NCCL_IB_DISABLE"] = "0"
    job.start("dp", 1, "n1,n2")
    job.take_fails(3, "NCCL has opened RDMA devices itself")
    job.trains()


@pytest.mark.slow
def test_torch_with_data_loader_workers(torch_job: Training) -> None:  # noqa: F811
    fabric, variables = connect(torch_job.lab, torch_job.engine.folder, "roce")
    variables["LD_LIBRARY_PATH"] += f":{torch_job.variables['LD_LIBRARY_PATH']}"
    torch_job.variables |= without_choice(variables)
    torch_job.program += ("--workers", "1")
    torch_job.train("n1,n2", *torch_job.python("calls"), run=("--gpu", "--nproc-per-node", "1"))
    torch_job.take("--gpu")
    torch_job.wait_steps(1)
    torch_job.take("--gpu", "--stop")
    torch_job.restore("latest:train", "n3,n1")
    torch_job.wait_steps(1)
    torch_job.engine.ok("migrate", "train", "--gpu", "--from", "n1", "--to", "n2")
    torch_job.wait_steps(1)
    torch_job.assert_undisturbed()
    assert all(fabric.get(f"{node}/*", "writes_imm") for node in ("n1", "n2", "n3"))
