"""GPUs of the machine, and which takes the place of which."""

from __future__ import annotations

import os
import subprocess
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.lead import cluster_jobs
from cw_snapshot.coordinator.node.start import StartRequest
from cw_snapshot.coordinator.records.cluster_records import ClusterJob
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.files.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.gpu import cuda as gpu_cuda
from cw_snapshot.snapshot.gpu import environment as gpu_environment
from cw_snapshot.snapshot.gpu import inventory as gpu_inventory
from cw_snapshot.snapshot.gpu.backend import AmdBackend, GpuStepFailedError, Needs
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.inventory import Gpu, NoInventoryError
from cw_snapshot.snapshot.gpu_restore import GpuDriverTooOldError, GpuNodeRestore, GpusDifferError, pairs
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.kernel.procfs import Descriptor
from cw_snapshot.snapshot.preflight import gpu_findings, machine_checks
from cw_snapshot.snapshot.preflight import rules as preflight
from cw_snapshot.snapshot.preflight.rules import ProcessFacts
from cw_snapshot.snapshot.restore import NodeRestore
from tests import fake_gpu

MIB = 1 << 20


def gpu(uuid: str, used: int = 0, name: str = "H100") -> Gpu:
    return Gpu(uuid, name, 100 * MIB, used * MIB, (100 - used) * MIB)


def saved(*gpus: Gpu) -> list[dict[str, object]]:
    return [{"uuid": g.uuid, "name": g.name, "total": g.total} for g in gpus]


def test_what_nvidia_smi_says() -> None:
    text = "GPU-a, NVIDIA H100, 100, 30, 70, Disabled\nGPU-b, L4, 100, 0, 100, Enabled\n"
    one, two = gpu_inventory.parse(text)
    assert (one.used, one.free, one.mig, two.mig) == (30 * MIB, 70 * MIB, False, True)
    assert gpu_inventory.parse("GPU-a, L4, 1, 0, 1, [N/A]")[0].mig is False
    with pytest.raises(ValueError, match="unpack"):
        gpu_inventory.parse("No devices were found")


def test_a_machine_without_nvidia_smi(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NoInventoryError, match="ModuleNotFoundError: No module named 'pynvml'"):
        gpu_inventory.read()
    (tmp_path / "pynvml.py").write_text(
        """from types import SimpleNamespace
NVMLError = OSError
nvmlInit = lambda: None
nvmlDeviceGetCount = lambda: 1
nvmlDeviceGetHandleByIndex = lambda number: number
nvmlDeviceGetMemoryInfo = lambda gpu: SimpleNamespace(total=100 << 20, used=30 << 20, free=70 << 20)
nvmlDeviceGetMigMode = lambda gpu: [1, 1]
nvmlDeviceGetUUID = lambda gpu: f"GPU-{gpu}"
nvmlDeviceGetName = lambda gpu: "L4"
"""
    )
    beside = f"import sys; sys.path.append({str(tmp_path)!r})\n"
    monkeypatch.setattr(gpu_inventory, "_NVML", beside + gpu_inventory._NVML)
    assert gpu_inventory.read() == [Gpu("GPU-0", "L4", 100 * MIB, 30 * MIB, 70 * MIB, mig=True)]


def test_memory_that_is_wanted_back() -> None:
    wanted = gpu_inventory.released([gpu("a", 60), gpu("b", 5)], [gpu("a", 10), gpu("b", 9)])
    assert wanted == {"a": 50 * MIB, "b": 0}
    assert gpu_inventory.lacking(wanted, [gpu("a", 50), gpu("b", 100)]) == []
    assert "50 MiB are needed, 40 MiB" in gpu_inventory.lacking(wanted, [gpu("a", 60), gpu("b")])[0]


def test_a_full_gpu_is_not_lost_to_rounding() -> None:
    """99.6 MiB of 100 were used, then 0.4: 99.6 are free again, and nvidia-smi says 100, 0 and 99."""
    wanted = gpu_inventory.released([gpu("a", 100)], [gpu("a", 0)])
    assert gpu_inventory.lacking(wanted, [gpu("a", 1)]) == []


def test_every_gpu_gets_a_pair() -> None:
    before = saved(gpu("a"), gpu("b", name="L4"))
    assert pairs(before, [gpu("b", name="L4"), gpu("a")]) == {}
    assert pairs(before, [gpu("x", name="L4"), gpu("y")]) == {"a": "y", "b": "x"}


@pytest.mark.parametrize(
    "now", [[], [gpu("x")], [gpu("x"), gpu("y")], [gpu("x"), gpu("y", name="L4"), gpu("z")]]
)
def test_other_machines_are_refused(now: list[Gpu]) -> None:
    with pytest.raises(GpusDifferError):
        pairs(saved(gpu("a"), gpu("b", name="L4")), now)


@pytest.fixture
def driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stand-in for one."""
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(fake_gpu.build(tmp_path)["driver"]))


def planned(monkeypatch: pytest.MonkeyPatch, *now: Gpu) -> list[Finding]:
    """What a restore finds where these GPUs are; the job had a and b."""
    monkeypatch.setattr(NodeRestore, "plan", lambda *_: ([], []))
    monkeypatch.setattr(gpu_inventory, "read", lambda: now)
    used = {"gpus": saved(gpu("a"), gpu("b")), "bytes": {"a": 80 * MIB, "b": 5 * MIB}}
    return GpuNodeRestore({"files": [], "places": [], "gpu": used}, criu=find_criu()).plan(FilePolicy.REFUSE)[
        0
    ]


@pytest.mark.usefixtures("driver")
def test_a_gpu_that_others_use_gets_what_needs_little(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "a -> y, b -> x" in planned(monkeypatch, gpu("x", 90), gpu("y"))[0].evidence


@pytest.mark.usefixtures("driver")
def test_a_driver_that_can_not_restore_is_refused_by_the_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    """After the pour it would cost minutes."""
    monkeypatch.setenv("FAKE_CUDA_VERSION", "12080")
    assert planned(monkeypatch, gpu("a"), gpu("b")) == []
    with pytest.raises(GpuDriverTooOldError, match="other GPUs") as refused:
        planned(monkeypatch, gpu("x"), gpu("y"))
    assert (refused.value.exit_code, refused.value.evidence) == (3, ["its CUDA version is 12.8"])
    assert "580" in refused.value.fix
    monkeypatch.setenv("FAKE_CUDA_VERSION", "12040")
    with pytest.raises(GpuDriverTooOldError, match="its GPUs"):
        planned(monkeypatch, gpu("a"), gpu("b"))


@pytest.mark.usefixtures("driver")
@pytest.mark.parametrize(
    ("version", "lacks"),
    [(12040, [*Needs]), (12080, [Needs.OTHER_GPUS]), (13000, []), (13010, [])],
    ids=["driver550", "driver570", "driver580", "driver590"],
)
def test_what_a_driver_can_do(monkeypatch: pytest.MonkeyPatch, version: int, lacks: list[Needs]) -> None:
    monkeypatch.setenv("FAKE_CUDA_VERSION", str(version))
    assert [needs for needs in Needs if CudaBackend.lacking(needs)[0]] == lacks


def test_doctor_looks_at_the_driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_checks, "_DRIVERS", {CudaBackend: tmp_path / "none"})
    assert list(machine_checks.check_gpus()) == []
    monkeypatch.setattr(machine_checks, "_DRIVERS", {AmdBackend: tmp_path})
    assert "AMD" in next(iter(machine_checks.check_gpus())).evidence
    monkeypatch.setattr(machine_checks, "_DRIVERS", {CudaBackend: tmp_path})
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(fake_gpu.build(tmp_path)["driver"]))
    assert [f.severity for f in machine_checks.check_gpus()] == [Severity.OK]
    monkeypatch.setenv("FAKE_CUDA_VERSION", "12040")
    assert "12.4" in next(iter(machine_checks.check_gpus())).evidence


def facts(*devices: str, maps: tuple[str, ...] = ()) -> ProcessFacts:
    """Of this very process, with such files open and mapped."""
    member = tree.find(os.getpid()).root
    mappings = [replace(procfs.mappings(member.pid)[0], name=name) for name in maps]
    opened = [Descriptor(9, device) for device in devices]
    return ProcessFacts(member, "python", {}, opened, mappings, own_ipc=False)


def test_what_the_driver_can_not_do() -> None:
    def codes(one: ProcessFacts, *gpus: Gpu) -> set[str]:
        return {f.code for f in gpu_findings.findings([one], gpus)}

    assert CudaBackend.find([facts("/dev/null"), facts("/dev/nvidiactl")]) == [os.getpid()]
    assert codes(facts("/dev/nvidiactl", maps=("/dev/nvidia-uvm",)), gpu("a")) == {"gpu-untested"}
    assert "managed-memory" in codes(facts("/dev/nvidiactl", maps=("/dev/nvidia-uvm",) * 2))
    assert "nccl" in codes(facts("/dev/nvidiactl", maps=("/dev/shm/nccl-Ab12",)))
    assert "gpu-mig" in codes(facts("/dev/nvidiactl"), replace(gpu("a"), mig=True))
    assert "gpu-host-memory" in codes(facts("/dev/nvidiactl"), replace(gpu("a"), used=1 << 50))


def test_memory_that_processes_share() -> None:
    shared = facts("/dev/nvidiactl", maps=("/dev/shm/cuda.shm.0.2f1a.1",))
    assert "cuda-ipc" in {f.code for f in gpu_findings.findings([shared], [])}


def test_who_has_inherited_a_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the driver knows who uses CUDA: this process does not."""
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(fake_gpu.build(tmp_path)["driver"]))
    strangers = gpu_cuda.without_cuda([os.getpid()])
    assert strangers == [os.getpid()]
    (finding,) = gpu_findings.bystanders([facts("/dev/nvidia0")], strangers)
    assert (finding.code, finding.severity) == ("gpu-inherited", Severity.REFUSAL)
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", "libno-such-thing.so.1")
    assert gpu_cuda.without_cuda([os.getpid()]) == [], "no driver, no answer"


def test_a_watchdog_that_does_not_wait_for_the_pause() -> None:
    def told(gb: int = 250, **environment: str) -> list[str]:
        return [f.evidence for f in gpu_findings._about_watchdog(environment, "rank 0", gb * 10**9)]

    assert "is 480" in told()[0]
    assert told(TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC="900") == []
    assert told(**gpu_environment.NEEDED) == []
    assert "is 600 s" in told(400, **gpu_environment.NEEDED)[0]


def test_an_environment_that_would_break_a_restore() -> None:
    """Of the process itself, as it was at its start."""

    def told(**environment: str) -> list[str]:
        job = subprocess.Popen(
            ["/bin/sh", "-c", "echo runs; read word"],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert job.stdout is not None
        job.stdout.readline()  # before that it may have no environment yet
        one = facts("/dev/nvidiactl", maps=("/usr/lib/libnccl.so.2",))
        one = replace(one, member=replace(one.member, pid=job.pid))
        try:
            return [f.evidence for f in gpu_findings.findings([one], []) if f.code == "nccl-environment"]
        finally:
            job.communicate()

    assert told(**gpu_environment.for_snapshots("llama", 0, {})) == []
    (evidence,) = told(NCCL_NVLS_ENABLE="1", NCCL_CUMEM_HOST_ENABLE="0")
    assert evidence.endswith("NCCL_NVLS_ENABLE is 1, NCCL_HOSTID is unset")


def test_the_environment_of_a_job_that_is_to_be_taken() -> None:
    added = gpu_environment.for_snapshots("llama", 3, {"NCCL_IB_DISABLE": "0"})
    assert added["NCCL_HOSTID"] == "llama-3"
    assert "NCCL_IB_DISABLE" not in added, "what the user has set stays"


def test_each_node_of_a_job_is_a_host_of_its_own() -> None:
    wanted = StartRequest("llama", ["train"], {}, gpu=True)
    record = ClusterJob("llama", 0, ["n1", "n2"], ["train"], "")
    names = [
        cluster_jobs._start_request(wanted, record, tree, "10.0.0.1", "eth0", {}).environment["NCCL_HOSTID"]
        for tree in range(2)
    ]
    assert names == ["llama-0", "llama-1"]


def test_gpus_of_others_are_refused_by_name(tmp_path: Path) -> None:
    (finding,) = preflight._about_target("/dev/kfd", "pid 1 fd 3")
    assert (finding.code, finding.severity) == ("gpu-amd", Severity.REFUSAL)
    with pytest.raises(GpuStepFailedError) as refused:
        AmdBackend([1], tmp_path).prepare(timedelta())
    assert refused.value.evidence == [finding.what]


def test_clients_of_mps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert gpu_findings.mps_server([]) is None
    for pid, comm, uid in ((5, "bash", 1001), (6, "bash", 1000), (7, "nvidia-cuda-mps", 1000)):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "comm").write_text(f"{comm}\n")
        (tmp_path / str(pid) / "status").write_text(f"Name:\t{comm}\nUid:\t{uid}\t0\t0\t0\n")
    assert gpu_findings.mps_server([6], tmp_path) == 7
    assert gpu_findings.mps_server([5], tmp_path) is None, "a stranger's process blocks no take"
    monkeypatch.setattr(gpu_findings, "mps_server", lambda _: 7)
    assert "gpu-mps" in {f.code for f in gpu_findings.findings([facts("/dev/nvidiactl")], [])}
    assert "gpu-mps" not in {f.code for f in gpu_findings.findings([facts("/dev/null")], [])}
