"""A torch job in two pods whose standbys say only `--gpu`, on nodes with a verdict. CUDA is a stand-in."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
from collections.abc import Iterator

import pytest

from tests.support import fake_gpu, real_nccl
from tests.support.between_steps import JOB, assert_undisturbed, cuts, with_kernels
from tests.support.gpu_verdicts import DESCRIBE, DRIVER_610, verdict, write_archive
from tests.support.kubernetes import images
from tests.support.kubernetes.cluster import NODES, Kubernetes
from tests.support.kubernetes.deployment import (
    Tenant,
    host_folders,
    in_agent,
    name_of,
    on_node,
    wait_for_agents,
)
from tests.support.kubernetes.pods import APART, NewTenant

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(bool(images.RELEASED), reason="the pods get torch as the agents get this checkout"),
    real_nccl.needed,
]


@pytest.fixture
def driver(cluster: Kubernetes) -> Iterator[None]:
    """Give the agents a driver with one GPU, and store a verdict on all nodes."""
    folder = cluster.folder / "repository" / "gpus"  # the agents mount no other shared folder
    variables = fake_gpu.Machine(folder, 1).environment | DRIVER_610
    set_variables = ("set", "env", "-n", "cw-snapshot", "daemonset/agent")
    cluster.kubectl(*set_variables, *(f"{name}={value}" for name, value in variables.items()))
    try:
        wait_for_agents(cluster)
        machine = cluster.kubectl(*in_agent(cluster, NODES[0])[:-1], sys.executable, "-c", DESCRIBE)
        archive = write_archive(folder / "verdict.tar.gz", {"verdict": verdict(json.loads(machine))})
        on_node(cluster, NODES[0], "gpu-check", "--store", str(archive), "--nodes", ",".join(NODES))
        yield
    finally:
        cluster.kubectl(*set_variables, *(f"{name}-" for name in variables))
        wait_for_agents(cluster)
        shutil.rmtree(folder)
        for stored in cluster.folder.glob("*/var/lib/cw-snapshot/gpu-verdicts"):
            shutil.rmtree(stored)


def gpu_job(team: Tenant, cuda_torch: dict[str, str]) -> dict:
    job = team.example("jobset.yaml")
    pod = job["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    variables = {**with_kernels(cuda_torch), **DRIVER_610, "LOCAL_RANK": "0", "NCCL_SOCKET_IFNAME": "eth0"}
    variables |= {"FAKE_CUDA_DEVICE": "/dev/nvidia0", "USER": "trainer"}
    volumes, mounts = host_folders(
        [*images.AGENT_MOUNTS, cuda_torch["PYTHONPATH"], cuda_torch["LD_LIBRARY_PATH"]]
    )
    # Without a device plugin, a pod may open only such devices as this one.
    pod["volumes"] += [*volumes, {"name": "gpu", "hostPath": {"path": "/dev/full"}}]
    pod["affinity"] = APART
    container["volumeMounts"] += [*mounts, {"name": "gpu", "mountPath": "/dev/nvidia0"}]
    container["env"] += [{"name": name, "value": value} for name, value in variables.items()]
    container["command"].insert(1, "--gpu")
    meeting = container["args"][-1].partition("python3")[0]
    container["args"][-1] = meeting + shlex.join(
        [sys.executable, str(JOB), "--out", "/data", "--slow-while", "unused"]
    )
    return job


@pytest.mark.usefixtures("driver")
def test_what_a_verdict_chooses(cluster: Kubernetes, tenant: NewTenant, cuda_torch) -> None:
    team = tenant("gpus")
    cluster.kubectl(
        "label", "namespace", team.name, "pod-security.kubernetes.io/enforce-"
    )  # for host folders
    cluster.apply(gpu_job(team, cuda_torch))
    team.kubectl("delete", "pod", name_of(team.training(2)[1]))
    team.kubectl("wait", "--for=condition=Failed", "job/mixtral", "--timeout=120s")
    team.kubectl("delete", "job/mixtral", "--cascade=foreground")
    cluster.apply(gpu_job(team, cuda_torch))
    assert "goes on from" in team.kubectl("logs", name_of(team.training(2)[0]))
    report = json.loads(on_node(cluster, NODES[0], "take", f"{team.name}.mixtral", "--json"))
    assert report["communicators"] == "kept"
    assert [code for code, _ in cuts(report)] == ["cut-between-steps"] * 2
    team.training(2)
    assert_undisturbed(team.data)
