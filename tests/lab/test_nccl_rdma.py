"""Takes, restores and migrations of jobs whose NCCL uses our net plugin over RDMA.

NCCL, criu and the plugin are real. CUDA and libibverbs are stand-ins, and each node has other RDMA devices.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.lab import agents, namespaces
from cw_snapshot.lab.labs import Lab
from cw_snapshot.snapshot import native
from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.kernel import procfs
from tests import real_nccl
from tests.build import compile_c
from tests.engine import Engine, eventually
from tests.fake_nccl.harness import JOB, NcclJob, nccl_job, slow
from tests.job_checks import OFTEN
from tests.lab.cluster import Cluster
from tests.lab.conftest import MakeLab
from tests.lab.test_nccl_torch import Training
from tests.lab.test_nccl_torch import job as torch_job  # noqa: F401
from tests.rdma_fabric import Fabric, Nic

pytestmark = [pytest.mark.lab, pytest.mark.root, real_nccl.needed]

DEVICES = {"n1": "mlx5_0 mlx5_1", "n2": "mlx5_0 mlx5_1", "n3": "ibp9s0 ibp7s0", "n4": "mlx5_0"}
DEVICE_FILE = "/dev/infiniband/uverbs0"
_SHOW_DEVICES = """set -e
sysfs=$1 own=$2
mount -t tmpfs lab "$own"
cp -ax /dev "$own/dev"
for below in $(findmnt -rn -o TARGET | grep '^/dev/[^/]*$' | sort -u); do
  mount --rbind $below "$own$below"
done
mkdir -p "$own/dev/infiniband" "$own/class"
cp -a /sys/class/net "$own/class"
ln -s "$sysfs"/class/* "$own/class"
for file in $(ls "$sysfs/class/infiniband_verbs"); do mknod "$own/dev/infiniband/$file" c 10 237; done
mount --rbind "$own/dev" /dev
mount --bind "$own/class" /sys/class
"""
"""Run in a node's mount namespace, it gives the node RDMA device files, which criu can't dump."""
_VERSION_10 = """#include <dlfcn.h>
#include <string.h>
char ncclNetPlugin_v10[160];
__attribute__((constructor)) static void load(void) {
    memcpy(ncclNetPlugin_v10, dlsym(dlopen(PLUGIN, RTLD_NOW), "ncclNetPlugin_v10"), sizeof ncclNetPlugin_v10);
}
"""
"""A plugin with only the table that NCCL 2.26 and 2.27 use. It has no `finalize`."""
CHOICE = ("CWSNAP_NET_TRANSPORT", "NCCL_NET", "NCCL_NET_PLUGIN")
"""The variables by which a user chooses the plugin."""


def without_choice(variables: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name not in CHOICE}


def connect(lab: Lab, folder: Path, link: str) -> tuple[Fabric, dict[str, str]]:
    """Give the nodes their RDMA devices. Returns them, and the variables with which a job uses them."""
    hosts = {
        node.name: [Nic(name, rail=rail, link=link) for rail, name in enumerate(DEVICES[node.name].split())]
        for node in lab.plan.members
    }
    fabric = Fabric(folder / "fabric", hosts=hosts)
    (own := folder / "own").mkdir()
    for name in hosts:
        node = lab.node(name)
        fabric.bind(name, namespaces.FOLDER / node.namespace)
        agent = agents.agent_pid(lab.folder, node)
        assert procfs.namespace(agent, "mnt") != procfs.namespace(os.getpid(), "mnt")
        inside = ["nsenter", f"--mount=/proc/{agent}/ns/mnt", "sh", "-c", _SHOW_DEVICES, "sh"]
        subprocess.run([*inside, fabric.sysfs(name), own], check=True)
    return fabric, {
        **fabric.env(""),
        "RDMA_FABRIC_DEVICE_FILE": DEVICE_FILE,
        "CWSNAP_NET_TRANSPORT": "rdma",
        "NCCL_NET": "cwsnap",
        "NCCL_NET_PLUGIN": str(native.net_plugin()),
    }


class RdmaNodes:
    def __init__(self, job: NcclJob, make_lab: MakeLab, nodes: int = 3, link: str = "ib") -> None:
        self.job = job
        self.lab = Cluster(job.engine, make_lab(nodes=nodes, nics=1), ()).lab
        job.logs = self.lab.folder / "nodes"
        self.fabric, variables = connect(self.lab, job.engine.folder, link)
        job.engine.environment |= variables

    def leave_the_choice_to_us(self) -> None:
        self.job.engine.environment = without_choice(self.job.engine.environment)

    def without_finalize(self) -> None:
        (source := self.job.engine.folder / "version10.c").write_text(_VERSION_10)
        options = ("-shared", "-fPIC", f'-DPLUGIN="{native.net_plugin()}"', "-ldl")
        plugin = compile_c([source], source.with_name("libnccl-net-version10.so"), *options)
        self.job.engine.environment["NCCL_NET_PLUGIN"] = str(plugin)

    def carry_the_job(self, *nodes: str) -> None:
        """The ranks train on, over the RDMA devices of these nodes."""
        before = [self.fabric.get(f"{node}/*", "writes_imm") for node in nodes]
        self.job.trains()
        assert all(
            self.fabric.get(f"{n}/*", "writes_imm") > old for n, old in zip(nodes, before, strict=True)
        )
        assert not self.fabric.violations()

    def rails(self, rank: int) -> list[str]:
        return (plugin_control.rdma_rails(self.job.rank(rank)) or ([], ""))[0]

    def migrate(self, source: str, destination: str) -> None:
        self.job.engine.ok("migrate", JOB, "--gpu", "--from", source, "--to", destination)


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        yield made


@pytest.mark.parametrize(("link", "finalizes"), [("ib", True), slow("roce", False)])
@pytest.mark.quick("rdma-snapshots")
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
@pytest.mark.timeout(600)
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
