"""One unhealthy GPU hides no other, and no figure of the driver is believed before it is true."""

from __future__ import annotations

import os
import platform
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.snapshot.gpu import access, inventory, job_memory
from cw_snapshot.snapshot.gpu.backend import DriverFeature
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.inventory import GpuContext, GpuDevice, NoInventoryError
from cw_snapshot.snapshot.kernel.access import roots
from cw_snapshot.snapshot.preflight.gpu.driver_findings import check_health
from cw_snapshot.snapshot.restore.gpu_checks import GpusDifferError, check_gpus
from tests.support import fake_gpu
from tests.support.fake_gpu import uuid
from tests.support.snapshot.gpu import MIB, driver, facts, gpu, saved  # noqa: F401
from tests.support.snapshot.gpu_access import description
from tests.support.snapshot.start import codes


def unhealthy(name: str) -> GpuDevice:
    return replace(gpu(name), free=0, failure="[GPU requires reset]")


def readings(*answers: list[GpuDevice]) -> Callable[[], list[GpuDevice]]:
    """One answer after the other; the last stays."""
    left = list(answers)
    return lambda: left.pop(0) if len(left) > 1 else left[0]


@pytest.fixture(autouse=True)
def _own_driver_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inventory, "DRIVER", tmp_path / "proc")


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> fake_gpu.Machine:
    made = fake_gpu.Machine(tmp_path, 3)
    for name, value in made.environment.items():
        monkeypatch.setenv(name, value)
    return made


@pytest.fixture
def running(machine: fake_gpu.Machine) -> Iterator[inventory.OpenNvmlInventory]:
    with closing(inventory.OpenNvmlInventory()) as made:
        made.start()
        yield made


@pytest.mark.root
@pytest.mark.parametrize("how", [{}, {"needs_reset": 1}, {"lost": 1}])
def test_nvml_says_what_nvidia_smi_says(
    machine: fake_gpu.Machine,
    running: inventory.OpenNvmlInventory,
    monkeypatch: pytest.MonkeyPatch,
    how: dict[str, int],
) -> None:
    def without_words(gpus: list[GpuDevice]) -> list[GpuDevice]:
        return [replace(one, failure=one.failure and "unhealthy") for one in gpus]

    machine.show({0: 700, 2: 5}, mig=[2], apps=[(0, pid, pid) for pid in range(1, 40)], **how)
    gpus, contexts = without_words(inventory.read()), inventory.contexts()
    assert len(contexts) == 39
    monkeypatch.setenv("PATH", "")
    assert (without_words(inventory.read()), inventory.contexts()) == (gpus, contexts)
    monkeypatch.setenv("CW_SNAPSHOT_LIBNVML", "missing.so")  # only the running one can answer
    assert (without_words(running.read()), running.contexts()) == (gpus, contexts)


@pytest.mark.root
@pytest.mark.parametrize("hangs", [False, True])
def test_nvidia_smi_is_asked_if_nvml_gives_no_answer(
    machine: fake_gpu.Machine,
    running: inventory.OpenNvmlInventory,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    hangs: bool,
) -> None:
    monkeypatch.setattr(inventory, "_RUNNING_LIMIT", timedelta(milliseconds=100))
    if hangs:
        (tmp_path / "nvml-hangs").touch()
    else:
        running._process.kill()
    machine.show({0: 9}, apps=[(0, 7, 9)])
    assert (running.read()[0].used, running.contexts()) == (9 * MIB, [GpuContext(uuid(0), 7, 9 * MIB)])
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\nexit 9\n")
    with pytest.raises(NoInventoryError):
        running.read()


@pytest.mark.root  # the stand-ins make a device file
@pytest.mark.parametrize("how", ["needs_reset", "lost"])
@pytest.mark.parametrize("number", [0, 1, 2])
def test_the_others_are_listed(machine: fake_gpu.Machine, tmp_path: Path, how: str, number: int) -> None:
    other = (number + 1) % 3
    machine.show({other: 5}, apps=[(other, 7, 5)], **{how: number})
    gpus = inventory.read()
    assert [bool(one.failure) for one in gpus] == [place == number for place in range(3)]
    assert {(one.name, one.total) for one in gpus} == {("Fake 1", 80_000 * MIB)}
    assert (gpus[other].uuid, gpus[other].used) == (uuid(other), 5 * MIB)
    assert inventory.contexts() == [GpuContext(uuid(other), 7, 5 * MIB)]
    for place in range(3):
        (tmp_path / f"proc/{place}").mkdir(parents=True)
        (tmp_path / f"proc/{place}/information").write_text(description(uuid(place), place))
    assert [one.uuid for one in inventory.read()] == [uuid(0), uuid(1), uuid(2)]


@pytest.mark.root
def test_a_start_is_refused_only_on_the_unhealthy_gpu(machine: fake_gpu.Machine) -> None:
    machine.show(needs_reset=1)
    assert "gpu-unhealthy" in codes(f"CUDA_VISIBLE_DEVICES={uuid(1)}")
    for how in ("needs_reset", "lost"):
        machine.show(**{how: 1})
        assert not {"gpu-unhealthy", "no-inventory"} & set(codes())


_WORDS = st.sampled_from(
    ["GPU-b", "H100", "7", "", " ", "-1", "²", "٣", "[N/A]", "Enabled", "9" * 5000, "\x0b"]
)
_LINES = st.lists(st.lists(_WORDS, min_size=5, max_size=7).map(", ".join) | st.text(max_size=9), max_size=4)


@given(_LINES, _LINES, st.sampled_from([0, 6, 15, 255]), st.booleans())
@settings(max_examples=200, derandomize=True, deadline=None)
def test_whatever_nvidia_smi_says(before: list[str], after: list[str], status: int, has_row: bool) -> None:
    """A healthy GPU's row is found among anything, and nothing raises another error than ours."""
    text = "\n".join([*before, *["GPU-a, H100, 100, 30, 70, Disabled"] * has_row, *after])
    answer = subprocess.CompletedProcess([], status, text, "")
    found = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inventory, "_query", lambda *_: answer)
        patch.setattr(inventory, "_query_each", lambda _: [answer] * 2)
        inventory.contexts()
        with suppress(NoInventoryError):
            found = inventory.read()
    assert (gpu("GPU-a", 30) in found) == has_row
    assert all(one.used >= 0 and one.free >= 0 and not (one.failure and one.free) for one in found)


def test_device_numbers_without_an_unhealthy_gpu() -> None:
    texts = [description("GPU-a", 3), description("GPU-b", 0)]
    assert access.minors([unhealthy(""), gpu("GPU-a"), gpu("GPU-b")], texts) == {"GPU-a": 3, "GPU-b": 0}


def test_only_a_job_that_may_use_it_is_refused() -> None:
    def judged(gpus: list[GpuDevice], listed: str, contexts: int = 1) -> list[tuple[Severity, bool]]:
        process = facts("/dev/nvidiactl", maps=("/dev/nvidia-uvm",) * contexts)
        running = [GpuContext(name, os.getpid(), MIB) for name in listed]
        return [(one.severity, "--force" in one.fix) for one in check_health([process], gpus, running)]

    both = [gpu("a"), unhealthy("b")]
    assert judged(both, "a") == judged([gpu("a")], "") == []
    assert judged(both, "b") == judged([unhealthy("b")], "") == [(Severity.REFUSAL, False)]
    assert judged(both, "") == judged(both, "a", contexts=2) == [(Severity.REFUSAL, True)]
    assert judged([gpu("a"), unhealthy("")], "a") == [(Severity.WARNING, False)]


def replacements(monkeypatch: pytest.MonkeyPatch, *answers: list[GpuDevice]) -> dict[str, str]:
    """Of a job that had 80 MiB on a, and nothing on b."""
    monkeypatch.setattr(inventory, "read", readings(*answers))
    used = {"gpus": saved(gpu("a"), gpu("b")), "bytes": {"a": 80 * MIB, "b": 0}}
    return check_gpus({"gpu": used, "job_gpus": ["a", "b"]}, roots.of_process(os.getpid()))[0]


@pytest.mark.usefixtures("driver")
def test_a_restore_puts_nothing_on_an_unhealthy_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    assert replacements(monkeypatch, [gpu("a"), unhealthy("b")]) == {}
    assert replacements(monkeypatch, [gpu("a"), unhealthy("")]) == {}
    assert replacements(monkeypatch, [unhealthy("x"), gpu("y")]) == {"a": "y", "b": "x"}
    assert replacements(monkeypatch, [unhealthy("x"), gpu("y"), gpu("z")]) == {"a": "y", "b": "z"}
    assert replacements(monkeypatch, [unhealthy("a"), gpu("b"), gpu("c")]) == {"a": "c", "b": "b"}
    for now in ([unhealthy("a"), gpu("b")], [unhealthy(""), gpu("b")], [unhealthy(""), gpu("y")]):
        with pytest.raises(GpusDifferError) as refused:
            replacements(monkeypatch, now)
        assert "is unhealthy: [GPU requires reset]" in refused.value.evidence[-1]


@pytest.mark.usefixtures("driver")
def test_a_restore_right_after_the_jobs_end(monkeypatch: pytest.MonkeyPatch) -> None:
    full = [gpu("a", 80), gpu("b")]
    monkeypatch.setattr(job_memory, "LAG", timedelta(minutes=1))
    assert replacements(monkeypatch, full, [gpu("a"), gpu("b")]) == {}
    monkeypatch.setattr(job_memory, "LAG", timedelta())
    with pytest.raises(GpusDifferError):
        replacements(monkeypatch, full)


@pytest.mark.parametrize(
    ("at_lock", "later", "needed"),
    [
        pytest.param(30, [30], 30, id="it fits twice"),
        pytest.param(90, [90, 45, 0], 90, id="two ranks are freed late"),
        pytest.param(100, [100, 10], 90, id="the driver keeps some"),
        pytest.param(90, [90, 60, 95], 30, id="a neighbour takes what was freed"),
    ],
)
def test_memory_that_is_shown_as_freed_late(
    monkeypatch: pytest.MonkeyPatch, at_lock: int, later: list[int], needed: int
) -> None:
    now = [0.0]
    clock = type(
        "Clock", (), {"monotonic": lambda: now[0], "sleep": lambda more: now.insert(0, now[0] + more)}
    )
    monkeypatch.setattr(job_memory, "time", clock)
    read = readings(*([gpu("a", used)] for used in later))
    assert job_memory.needed_back([gpu("a", at_lock)], read) == {"a": needed * MIB}
    assert (now[0] > job_memory.LAG.total_seconds()) == (needed < at_lock), "it waits only when in doubt"


@pytest.mark.usefixtures("driver")
def test_arm64_needs_driver_595(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    monkeypatch.setenv("FAKE_CUDA_VERSION", "13010")
    assert CudaBackend.missing_support(DriverFeature.CHECKPOINTS)[1] == "install driver 595 or newer"
    monkeypatch.setenv("FAKE_CUDA_VERSION", "13020")
    lacks = [needs for needs in DriverFeature if CudaBackend.missing_support(needs)[0]]
    assert lacks == [DriverFeature.CUSTOM_STORAGE, DriverFeature.KEEPING]
