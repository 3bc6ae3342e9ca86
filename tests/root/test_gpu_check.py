"""The check of a machine with GPUs, on stand-ins: it finds what works and what does not."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.policy.subprocesses import CLI_ARGV
from tests import fake_gpu, fake_nccl, real_nccl
from tests.build import compile_c
from tests.fake_gpu import GPU, KIB, OTHER_GPU
from tests.lab.conftest import MakeLab, make_lab  # noqa: F401
from tests.lab.test_nccl_rdma import connect

pytestmark = pytest.mark.root

PROJECT = Path(__file__).parents[2]
SMI = """#!/bin/sh
case "$1" in
*driver_version*) echo "580.1, Enabled, 5, 16" ;;
*) used=$(ls -l /proc/[0-9]*/fd 2>/dev/null | grep -c "{device}$")
   echo "{gpu}, Fake 1, 1024, $((100 * used)), $((1024 - 100 * used)), Disabled"
   echo "{other}, Fake 1, 32, 0, 32, Disabled" ;;
esac
"""
"""A process that has the GPU open has 100 MiB there. The smaller GPU keeps the jobs small."""
TORCH = """import os, sys
if sys.argv[0].endswith("gpu_train.py"):
    os.execv({job!r}, ["job", {device!r}, "{kib}", str(round(float(sys.argv[2]) * 1e6))])
class cuda:
    is_available = staticmethod(lambda: True)
"""
"""Where torch should be: a training becomes a job for the stand-in."""


@pytest.fixture(scope="module")
def libraries(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("libraries")
    fake_gpu.build(folder)
    cuda = fake_nccl.build(folder)["cuda"]
    sources = [
        fake_nccl.HERE / "cuda_graphs.c",
        *(fake_gpu.HERE / f"fake_{n}.c" for n in ("process", "faults")),
    ]
    options = [f"-I{fake_gpu.HERE}", f"-I{fake_gpu.SOURCES}", "-Wno-unused-parameter", "-pthread"]
    compile_c(sources, cuda, "-shared", "-fPIC", f"-Wl,-soname,{cuda.name}", *options)
    return folder


@pytest.fixture(autouse=True)
def machine(libraries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with fake_gpu.device(Path(f"/dev/nvidia-cw-check-{os.getpid()}")) as device:
        (tmp_path / "torch.py").write_text(
            TORCH.format(job=str(libraries / "fake_job"), device=str(device), kib=KIB)
        )
        smi = tmp_path / "nvidia-smi"
        smi.write_text(SMI.format(device=device, gpu=GPU, other=OTHER_GPU))
        smi.chmod(0o755)
        for name, value in {
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "PYTHONPATH": tmp_path,
            "LD_LIBRARY_PATH": libraries,
            "CW_SNAPSHOT_LIBCUDA": libraries / "libfakecuda.so",
            "FAKE_CUDA_DEVICE": device,
            "FAKE_CUDA_FAULTS": tmp_path / "faults",
            "FAKE_NCCL_FAULTS": tmp_path / "faults",
            "SOME_TOKEN": "not-for-the-archive",
        }.items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.chdir(tmp_path)
        yield


def check(*options: str | Path, root: Path = PROJECT) -> dict[str, Any]:
    """Run the script as a user without Python does; returns what its archive says, by step."""
    script = [root / "scripts/gpu_check", "--json", "check.json", "--work", ".", "--python", "./none"]
    done = subprocess.run([*script, *options], check=False)
    (path,) = Path().glob("gpu-check-*.tar.gz")
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
    assert files["gpu-check/check.json"] == Path("check.json").read_bytes()
    assert b"not-for-the-archive" not in b"".join(files.values())
    assert not list(Path().glob("cw-gpu-check-*"))
    steps = {step["name"]: step for step in json.loads(files["gpu-check/check.json"])["steps"]}
    assert done.returncode == bool(judged(steps, "FAILED"))
    return steps


def judged(steps: dict[str, Any], verdict: str) -> dict[str, str]:
    return {name: step["why"] for name, step in steps.items() if step["verdict"] == verdict}


def test_a_machine_on_which_all_works() -> None:
    steps = check("--only=nccl", "--only=gpu", "--only=storage", "--only=torch")
    assert not judged(steps, "FAILED")
    skipped = {name.partition(":")[0] for name in judged(steps, "skipped")}
    assert skipped == {"torch", "custom storage", "custom storage, all GPUs"}
    assert steps["machine"]["facts"]["pcie_gb_s"] == 63.0
    held = steps["NCCL, two ranks on one GPU: down, held and up"]["facts"]["held"]
    assert (held["devices"], held["state"]) == ({}, ["checkpointed"] * 2)
    assert steps["take"]["facts"]["pause_seconds"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("one_gpu", [True, False])
def test_custom_storage(one_gpu: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FAKE_CUDA_VERSION", "13040")
    if one_gpu:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    steps = check("--only=storage")
    assert not judged(steps, "FAILED")
    assert len(judged(steps, "skipped")) == 2 * one_gpu
    assert [
        one["gpu_bytes"] for one in steps["custom storage: held and brought back"]["facts"]["arenas"]
    ] == [17 << 20]
    assert steps["custom storage: both pauses"]["facts"]["pause_ratio"] > 0


@pytest.mark.slow
def test_same_step() -> None:
    Path("torch.py").unlink()  # the real one, on CPUs
    steps = check("--only=same-step", "--python", sys.executable)
    assert not judged(steps, "FAILED")
    assert judged(steps, "skipped").keys() == {"same step: replay on GPUs"}
    assert steps["same step: NCCL's error is held, then told"]["facts"]["result"].startswith("error 6 ")
    assert min(steps["same step: replay on CPUs"]["facts"]["skipped_steps"]) > 5


@real_nccl.needed
@pytest.mark.slow
def test_the_real_nccls_error_is_held(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"LD_LIBRARY_PATH": real_nccl.libraries()[0].parent, **real_nccl.VARIABLES}.items():
        monkeypatch.setenv(name, str(value))
    step = check("--only=same-step", "--limit=40")["same step: NCCL's error is held, then told"]
    assert step["verdict"] == "ok", step["why"]


@real_nccl.needed
@pytest.mark.slow
def test_a_checkpoint_of_gpu_tensors(cuda_torch: dict[str, str]) -> None:
    Path("torch.py").unlink()
    python = Path("python").absolute()
    python.write_text(
        f'#!/bin/sh\nexec env {shlex.join(map("=".join, cuda_torch.items()))} {sys.executable} "$@"'
    )
    python.chmod(0o755)
    steps = check("--only=checkpoint", "--python", python)
    assert judged(steps, "ok").keys() == steps.keys()
    assert "checkpoint: saved beside the GPU's work" in steps


def test_forked_workers_by_the_command() -> None:
    words = ["gpu-check", "--only=workers", "--work=.", "--json"]
    done = subprocess.run([*CLI_ARGV, *words], stdout=subprocess.PIPE, check=True)
    steps = {step["name"]: step for step in json.loads(done.stdout)["steps"]}
    assert judged(steps, "ok").keys() == steps.keys()
    assert len(steps["forked workers: pinned memory"]["facts"]["start_seconds"]) == 2


@pytest.mark.slow
def test_forked_workers_that_keep_the_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CWSNAP_FORK_KEEPS_GPU", "1")
    assert "have kept" in judged(check("--only=workers"), "FAILED")["forked workers: pinned memory"]


def test_a_driver_that_fails() -> None:
    """The steps that need the call tell it; the others are done."""
    Path("faults").write_text("checkpoint 0 304\n")
    failed = {name.partition(": ")[2]: why for name, why in judged(check("--only=gpus"), "FAILED").items()}
    assert failed.keys() == {"down, held and up", "take", "kill and restore"}
    assert "CUDA_ERROR_OPERATING_SYSTEM" in failed["down, held and up"]


@pytest.mark.slow
def test_one_wrong_bit_on_one_rank() -> None:
    Path("faults").write_text("cuMemcpyDtoH_v2 1 1\n")
    assert "rank 1: wrong sum" in judged(check("--only=gpus"), "FAILED")["NCCL, all GPUs: sums"]


@pytest.mark.slow
@pytest.mark.lab
def test_two_nodes(make_lab: MakeLab) -> None:  # noqa: F811
    steps = check("--only=nodes", "--nodes", "n1,n2", "--cluster", make_lab(2, 1).cluster_file)
    assert judged(steps, "ok").keys() == steps.keys()
    assert steps["NCCL, several nodes: sums"]["facts"]["ranks"] == 4


@pytest.mark.slow
@pytest.mark.lab
@pytest.mark.parametrize("fault", ["", "checkpoint -1 304\n"], ids=["works", "the driver fails"])
def test_a_live_migration(make_lab: MakeLab, fault: str) -> None:  # noqa: F811
    Path("faults").write_text(fault)
    steps = check("--only=migrate", "--nodes", "n1,n2,n3", "--cluster", make_lab(3, 1).cluster_file)
    step = steps["live migration, there and back"]
    assert step["verdict"] == ("FAILED" if fault else "ok"), step["why"]
    if not fault:
        assert [step["facts"][way]["trees"][0]["to"] for way in ("there", "back")] == ["n3", "n1"]


@real_nccl.needed
@pytest.mark.slow
@pytest.mark.lab
@pytest.mark.parametrize(("transport", "nccls"), [("tcp", "Socket"), ("rdma", "IB")])
def test_the_bandwidth_of_the_net_plugin(
    make_lab: MakeLab,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    transport: str,
    nccls: str,
) -> None:
    lab = make_lab(2, 1)
    fabric, variables = connect(lab, Path.cwd(), "ib")
    variables["LD_LIBRARY_PATH"] = f"{real_nccl.libraries()[0].parent}:{variables['LD_LIBRARY_PATH']}"
    variables |= {"CUDA_VISIBLE_DEVICES": "0", "CWSNAP_NET_TRANSPORT": transport, **real_nccl.VARIABLES}
    variables["NCCL_IB_MERGE_NICS"] = "0"  # to NCCL, the stand-in's NICs all have one place on the bus
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    steps = check("--only=bandwidth", "--nodes", "n1,n2", "--cluster", lab.cluster_file)
    assert judged(steps, "ok").keys() == steps.keys()
    own, ours = (steps[f"bandwidth: {name}"]["facts"] for name in ("NCCL's own transport", "our net plugin"))
    assert bool(fabric.get("*/*", "writes_imm")) == (transport == "rdma")
    assert not fabric.violations()
    assert f"Using network {nccls}" in own["nccl"] and "Using network cwsnap" in ours["nccl"]
    assert ours["ratio"] == round(ours["bus_gb_s"] / own["bus_gb_s"], 3) > 0


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_packed_into_a_bundle(tmp_path: Path) -> None:
    subprocess.run([PROJECT / "scripts/gpu_check", "pack", "3.12"], check=True)
    shutil.copytree(PROJECT / "scripts", tmp_path / "copy/scripts")
    shutil.move(PROJECT / ".gpu-check", tmp_path / "copy")
    steps = check("--only=torch", "--only=gpus", "--python", sys.executable, root=tmp_path / "copy")
    assert judged(steps, "ok").keys() == steps.keys()
