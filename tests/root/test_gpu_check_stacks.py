"""The check's steps for what real trainings add. Each passes on stand-ins that work, and fails on others."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.admin.gpu_check import device_groups
from cw_snapshot.snapshot.native import native_dir
from tests.support import fake_cudart, real_nccl
from tests.support.between_steps import with_kernels
from tests.support.fake_gpu import GPU, OTHER_GPU
from tests.support.monitors import programs as monitor_programs
from tests.support.root.gpu_check import PROJECT, check, judged, libraries, machine  # noqa: F401

pytestmark = pytest.mark.root
slow = pytest.mark.slow

WITH_WANDB = PROJECT / ".venv/stacks/bin/python"
SMI_OF_A_CGROUP = """#!/bin/sh
case "$1" in --query-gpu=uuid*) ;; *=driver_version) exec echo 580.1 ;; *) exit ;; esac
usable=
for number in 0 1; do
    uuid=GPU-00000000-0000-0000-0000-00000000000$((number + 1))
    [ -r {folder}/nvidia$number ] || continue
    echo "$uuid, Fake 1, 32, 0, 32, Disabled"
    usable=${{usable:+$usable,}}$uuid=1073741824
done
echo $usable > {folder}/usable.$$ && mv {folder}/usable.$$ {folder}/usable
"""
"""Shows the GPUs that its cgroup allows. The stand-in driver knows no cgroups, and reads `usable`."""


def passed(*options: str | Path) -> dict[str, Any]:
    steps = check(*options)
    assert judged(steps, "ok").keys() == steps.keys(), judged(steps, "FAILED") | judged(steps, "skipped")
    return steps


def failed(fault: str, *options: str | Path) -> dict[str, str]:
    Path("faults").write_text(f"{fault}\n")
    return judged(check(*options), "FAILED")


def steps_of(title: str, *names: str) -> set[str]:
    return {f"{title}: {name}" for name in names}


DISTURBED = ("held and brought back", "take", "kill and restore")


def use(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def whole_cuda(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stand-in that can map and share memory."""
    use(monkeypatch, {"LD_LIBRARY_PATH": str(real_nccl.libraries()[0].parent), **real_nccl.VARIABLES})


@pytest.fixture
def nvml(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder with the stand-ins for NVML and for `nvidia-smi -l`."""
    folder = monitor_programs.build(tmp_path / "monitors")
    monkeypatch.setenv("LD_LIBRARY_PATH", f"{os.environ['LD_LIBRARY_PATH']}:{folder}")
    return folder


@pytest.fixture
def torch(cuda_torch: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> str:
    """The option that gives the check torch's CUDA build."""
    use(monkeypatch, cuda_torch)
    return f"--python={sys.executable}"


@slow
def test_an_unhealthy_gpu_is_named_and_not_restored_onto() -> None:
    smi = Path("nvidia-smi")
    smi.write_text(
        smi.read_text().replace("Fake 1, 32, 0, 32", "Fake 1, 1024" + ", [GPU requires reset]" * 2)
    )
    steps = check("--only=other-gpu")
    assert judged(steps, "FAILED").keys() == {"machine"}
    assert steps["machine"]["why"].startswith(f"{OTHER_GPU} is unhealthy")
    assert set(judged(steps, "skipped").values()) == {"needs two GPUs of one model"}


@pytest.mark.slow
def test_a_graph() -> None:
    assert steps_of("CUDA graph", *DISTURBED) < passed("--only=graph").keys()


@slow
def test_a_graph_that_the_driver_forgets() -> None:
    why = failed("cuGraphLaunch -1 1", "--only=graph")
    assert why.keys() == steps_of("CUDA graph", *DISTURBED)
    assert "the graph gave a wrong result" in why["CUDA graph: held and brought back"]


@slow
@pytest.mark.usefixtures("nvml")
@pytest.mark.parametrize("fault", ["", "lock -1 304"], ids=["works", "the lock fails"])
def test_a_launcher_without_a_context(fault: str) -> None:
    Path("faults").write_text(f"{fault}\n")
    steps = check("--only=torchrun")
    title = "launcher without a context"
    assert judged(steps, "FAILED").keys() == (steps_of(title, *DISTURBED) if fault else set())
    if not fault:
        assert steps[f"{title}: held and brought back"]["facts"]["held"]["state"] == ["checkpointed"] * 2


@slow
@real_nccl.needed
@pytest.mark.parametrize("fault", ["", "lock -1 304"], ids=["works", "the lock fails"])
def test_torchrun(torch: str, fault: str) -> None:
    Path("faults").write_text(f"{fault}\n")
    steps = check("--only=torchrun", torch)
    verdicts = [steps[f"torchrun: {name}"]["verdict"] for name in ("undisturbed", *DISTURBED[1:])]
    assert verdicts == (["ok", "FAILED", "FAILED"] if fault else ["ok"] * 3), judged(steps, "FAILED")


@slow
@real_nccl.needed
@pytest.mark.parametrize("visible", ["0", "0,1"], ids=["one_gpu", "two_gpus"])
def test_torch_with_nccl(torch: str, visible: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    steps = passed("--only=torch-nccl", torch)
    assert steps["torch with NCCL: sums"]["facts"]["ranks"] == len(visible.split(","))
    assert steps["torch with NCCL: take"]["facts"]["communicators"] == "recreated"


@slow
@real_nccl.needed
@pytest.mark.usefixtures("whole_cuda")
@pytest.mark.parametrize("visible", ["0", "0,1"], ids=["one_gpu", "two_gpus"])
def test_unchanged_jobs(visible: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    step = check("--only=unchanged")["unchanged: NCCL on one node"]
    assert step["verdict"] == "ok", step["why"]
    assert step["facts"]["communicators"] == "recreated"
    # Only ranks that have accepted the offer get this note, and only if they have peers.
    assert ("nccl-costs" in {finding["code"] for finding in step["facts"]["findings"]}) == ("," in visible)


@slow
@real_nccl.needed
def test_torch_with_nccl_on_a_driver_that_fails(torch: str) -> None:
    why = failed("checkpoint 1 304", "--only=torch-nccl", torch)
    assert why.keys() == steps_of("torch with NCCL", "down, held and up", *DISTURBED[1:])


@slow
@pytest.mark.parametrize("leaks", [False, True], ids=["works", "NVML keeps its files"])
def test_monitors(leaks: bool, nvml: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """wandb's is among them after `scripts/stacks --install`."""
    smi = Path("nvidia-smi")
    smi.write_text(smi.read_text().replace("*driver_", f"-l) exec {nvml}/smi GPU 200 ;;\n*driver_"))
    monkeypatch.delenv("PYTHONPATH")
    titles = ["a child and a thread that poll NVML", "nvidia-smi as a child"]
    titles += ["wandb's monitor"] * WITH_WANDB.exists()
    expected = {name for title in titles for name in steps_of(title, *DISTURBED[1:])}
    options = ["--only=monitor", *["--python", WITH_WANDB] * WITH_WANDB.exists()]
    if leaks:
        monkeypatch.setenv("FAKE_NVML_LEAKS", "1")
        assert failed("", *options).keys() == expected
    else:
        steps = passed(*options)
        assert {len(steps[name]["facts"]["gpu_users"]) for name in expected} == {2}


@slow
@real_nccl.needed
@pytest.mark.usefixtures("whole_cuda")
def test_mapped_memory() -> None:
    assert steps_of("mapped memory", *DISTURBED) < passed("--only=expandable").keys()


@slow
@real_nccl.needed
@pytest.mark.usefixtures("whole_cuda")
def test_mapped_memory_that_the_driver_refuses() -> None:
    assert failed("checkpoint -1 801", "--only=expandable").keys() == steps_of("mapped memory", *DISTURBED)


@slow
@real_nccl.needed
@pytest.mark.parametrize("fault", ["", "checkpoint -1 801"], ids=["works", "the driver refuses"])
def test_torchs_expandable_segments(
    torch: str, fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use(monkeypatch, fake_cudart.for_expandable_segments(tmp_path / "expandable", os.environ))
    expected = steps_of("torch's expandable segments", *DISTURBED)
    if fault:
        assert failed(fault, "--only=expandable", torch).keys() == expected
    else:
        assert expected < passed("--only=expandable", torch).keys()


@slow
@real_nccl.needed
def test_takes_between_steps(torch: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use(monkeypatch, with_kernels(fake_cudart.for_expandable_segments(tmp_path / "expandable", os.environ)))
    steps = passed("--only=between-steps", torch)
    for title in ("between steps", "between steps, expandable segments"):
        assert steps[f"{title}: both takes"]["facts"]["bytes_ratio"] > 0
        assert steps[f"{title}: equal losses"]["facts"]["steps"] > 40


@pytest.fixture
def gpus_by_cgroup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for minor in (0, 1):
        os.mknod(tmp_path / f"nvidia{minor}", 0o600 | stat.S_IFCHR, os.makedev(195, minor))
    Path("nvidia-smi").write_text(SMI_OF_A_CGROUP.format(folder=tmp_path))
    monkeypatch.setenv("FAKE_CUDA_GPUS", str(tmp_path / "usable"))


@slow
@pytest.mark.usefixtures("gpus_by_cgroup")
def test_another_gpu() -> None:
    before = set(device_groups.own_group().iterdir())
    steps = passed("--only=other-gpu")
    assert steps["another GPU: the same with NCCL"]["facts"]["result"] == f"from {GPU} to {OTHER_GPU}"
    assert not [path for path in device_groups.own_group().glob("cw-gpu-check-*") if path not in before]


@slow
@pytest.mark.usefixtures("gpus_by_cgroup")
def test_a_driver_that_wants_a_pair_for_forbidden_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    """As NVIDIA/cuda-checkpoint#35 may mean. It lets the take pass."""
    monkeypatch.setenv("FAKE_CUDA_GPUS", f"{GPU}={1 << 30},{OTHER_GPU}={1 << 30}")
    why = failed("", "--only=other-gpu")
    assert len(why) == 2
    assert all(one.startswith("restore: ") and "CUDA_ERROR_INVALID_VALUE" in one for one in why.values())


@pytest.fixture
def compat(libraries: Path, tmp_path: Path) -> Path:  # noqa: F811
    (folder := tmp_path / "compat").mkdir()
    shutil.copy(libraries / "libcuda.so.1", folder / "libcuda.so.610.1")
    (folder / "libcuda.so.1").symlink_to("libcuda.so.610.1")
    return folder


@slow
def test_a_jobs_own_libcuda(compat: Path) -> None:
    step = passed("--only=libcuda", "--libcuda", compat)["a job's own libcuda: undisturbed"]
    assert step["facts"]["result"] == str(compat / "libcuda.so.610.1")


@slow
def test_a_libcuda_that_the_hosts_does_not_know(compat: Path) -> None:
    why = failed("thread -1 3", "--only=libcuda", "--libcuda", compat)
    assert why.keys() == steps_of("a job's own libcuda", *DISTURBED)


@slow
def test_one_libcuda_on_both_sides_is_no_answer(compat: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(compat / "libcuda.so.1"))
    skipped = judged(check("--only=libcuda", "--libcuda", compat), "skipped")
    assert len(skipped) == 4 and "run it on the host" in skipped["a job's own libcuda: take"]


LIVE_IMPORT = "shared memory: the driver alone with a live import"


@slow
@real_nccl.needed
@pytest.mark.usefixtures("whole_cuda")
def test_shared_memory() -> None:
    steps = passed("--only=shared")
    assert steps["shared memory: a take is refused"]["facts"]["refusals"] == ["gpu-shared-memory"]
    assert steps[LIVE_IMPORT]["facts"]["result"].startswith("the driver loses such a job")
    assert list(steps)[-2] == LIVE_IMPORT


@slow
@real_nccl.needed
@pytest.mark.usefixtures("whole_cuda")
def test_an_import_that_is_not_seen_and_a_driver_that_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without our library nothing sees the import. The check must end although the driver does not answer."""
    subprocess.run(["cp", "-a", native_dir(), tmp_path / "native"], check=True)
    (tmp_path / "native/libcwnccl.so").unlink()
    monkeypatch.setenv("CW_SNAPSHOT_NATIVE_DIR", str(tmp_path / "native"))
    # Long enough for a busy machine, but below the minute after which the driver's call times out by itself.
    why = failed("checkpoint -1 hang", "--only=shared", "--limit=50")
    assert "has not noticed the import" in why["shared memory: a take is refused"]
    assert why[LIVE_IMPORT] == "the step did not finish within 50 s (--limit)"


@pytest.mark.slow
@real_nccl.needed
@pytest.mark.usefixtures("whole_cuda")
@pytest.mark.parametrize(
    "fault", [pytest.param("", marks=slow), "restore -1 1"], ids=["works", "as reported"]
)
def test_peer_access(fault: str) -> None:
    Path("faults").write_text(f"{fault}\n")
    steps = passed("--only=peer")
    assert steps["peer access: a take is refused"]["facts"]["refusals"] == ["gpu-peer-memory"]
    result = steps["peer access: a forced take and restore"]["facts"]["result"]
    assert result.startswith("it fails" if fault else "this driver brings")


@slow
@real_nccl.needed
def test_torchs_profiler(torch: str) -> None:
    steps = passed("--only=profiler", torch)
    assert steps["torch.profiler: a take is refused"]["facts"]["refusals"] == ["gpu-profiler"]
    forced = steps["torch.profiler: a forced take and restore"]["facts"]
    assert forced["result"].startswith("it fails")
    assert "lock CUDA_ERROR_NOT_SUPPORTED; the process is running" in forced["failure"]
