"""What `test_nccl_rdma.py` shares with other tests."""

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
from tests.lab.conftest import MakeLab
from tests.support.build import compile_c
from tests.support.engine import Engine
from tests.support.fake_nccl.harness import JOB, NcclJob, nccl_job
from tests.support.lab.cluster import Cluster
from tests.support.rdma_fabric import Fabric, Nic

DEVICES = {"n1": "mlx5_0 mlx5_1", "n2": "mlx5_0 mlx5_1", "n3": "ibp9s0 ibp7s0", "n4": "mlx5_0"}
DEVICE_FILE = "/dev/infiniband/uverbs0"
SHOW_DEVICES = """set -e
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


def connect(
    lab: Lab, folder: Path, link: str, devices: dict[str, str] = DEVICES
) -> tuple[Fabric, dict[str, str]]:
    """Give the nodes their RDMA devices. Returns them, and the variables with which a job uses them."""
    hosts = {
        node.name: [Nic(name, rail=rail, link=link) for rail, name in enumerate(devices[node.name].split())]
        for node in lab.plan.members
    }
    fabric = Fabric(folder / "fabric", hosts=hosts)
    (own := folder / "own").mkdir()
    for name in hosts:
        node = lab.node(name)
        fabric.bind(name, namespaces.FOLDER / node.namespace)
        agent = agents.agent_pid(lab.folder, node)
        assert procfs.namespace(agent, "mnt") != procfs.namespace(os.getpid(), "mnt")
        inside = ["nsenter", f"--mount=/proc/{agent}/ns/mnt", "sh", "-c", SHOW_DEVICES, "sh"]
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
