"""Which GPUs a process may open, with real device cgroups. No driver is needed: nothing is opened."""

from __future__ import annotations

import os
import stat
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.admin.gpu_check.device_groups import forbid
from cw_snapshot.snapshot.gpu import access
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.kernel import cgroups
from tests.support.snapshot.gpu_access import description

GPUS = [GpuDevice(f"GPU-{letter}", "H100", 1, 0, 1) for letter in "abc"]
MINORS = [2, 0, 1]


def test_minor_numbers_are_not_indices() -> None:
    texts = [description(gpu.uuid, minor) for gpu, minor in zip(GPUS, MINORS, strict=True)]
    assert access.minors(GPUS[:2], texts) == {"GPU-a": 2, "GPU-b": 0}
    texts[1] = description("GPU-????????-????", 0)
    assert list(access.minors(GPUS, texts).values()) == MINORS
    assert access.minors(GPUS[:2], texts) == access.minors(GPUS, []) == {}


@given(st.lists(st.lists(st.sampled_from(["GPU UUID:", "Device Minor:", "GPU-a", " ", "\n", "7", "٣"]))))
@settings(max_examples=100, derandomize=True, deadline=None)
def test_whatever_the_driver_writes(texts: list[list[str]]) -> None:
    assert list(access.minors(GPUS[:1], ["".join(words) for words in texts])) in ([], ["GPU-a"])


@pytest.fixture
def devices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A node's /dev and the driver's folder."""
    for index, (gpu, minor) in enumerate(zip(GPUS, MINORS, strict=True)):
        (folder := tmp_path / f"0000:0{index}:00.0").mkdir()
        (folder / "information").write_text(description(gpu.uuid, minor))
        os.mknod(tmp_path / f"nvidia{minor}", 0o666 | stat.S_IFCHR, os.makedev(195, minor))
    monkeypatch.setattr(access, "DRIVER", tmp_path)
    monkeypatch.setattr(access, "DEVICES", str(tmp_path))
    return tmp_path


@contextmanager
def step(controller: str, *forbidden: int) -> Iterator[int]:
    """The pid of a process in a cgroup like that of a Slurm step; the empty controller is version 2's."""
    parent = (cgroups.folders([os.getpid()], controller) or cgroups.folders([os.getpid()], "devices"))[0]
    group = parent / f"cw-test-gpus-{os.getpid()}-{'-'.join(map(str, forbidden))}"
    group.mkdir(exist_ok=True)
    try:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
            for minor in forbidden:
                forbid(group, minor)
            (group / "cgroup.procs").write_text(str(process.pid))
            yield process.pid
    finally:
        group.rmdir()


@pytest.mark.root
@pytest.mark.usefixtures("devices")
@pytest.mark.parametrize("controller", ["devices", ""], ids=["version1", "version2"])
def test_a_cgroup_forbids_the_gpus_of_others(controller: str) -> None:
    with step(controller, 0, 1) as first, step(controller, 0, 2) as second:
        assert access.may_open([first], GPUS) == GPUS[:1]
        assert access.may_open([second, first], GPUS) == [GPUS[0], GPUS[2]]
    assert access.may_open([first], GPUS) == [], "it has exited"
    assert access.may_open([os.getpid()], GPUS) == GPUS


@pytest.mark.root
def test_a_name_is_no_gpu(devices: Path) -> None:
    (devices / "nvidia0").unlink()
    os.mknod(devices / "nvidia0", 0o666 | stat.S_IFCHR, Path(os.devnull).stat().st_rdev)
    (devices / "nvidia1").unlink()
    with step("devices") as pid:
        assert access.may_open([pid], GPUS) == GPUS[:1]
