"""What `test_gpu.py` shares with other tests."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.procfs import OpenDescriptor
from tests.support import fake_gpu

MIB = 1 << 20


def gpu(uuid: str, used: int = 0, name: str = "H100") -> GpuDevice:
    return GpuDevice(uuid, name, 100 * MIB, used * MIB, (100 - used) * MIB)


def saved(*gpus: GpuDevice) -> list[dict[str, object]]:
    return [{"uuid": g.uuid, "name": g.name, "total": g.total} for g in gpus]


@pytest.fixture
def driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stand-in for one."""
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(fake_gpu.build(tmp_path)["driver"]))


def facts(*devices: str, maps: tuple[str, ...] = ()) -> ProcessInfo:
    """Of this very process, with such files open and mapped."""
    member = tree.find(os.getpid()).root
    mappings = [replace(procfs.mappings(member.pid)[0], name=name) for name in maps]
    opened = [OpenDescriptor(9, device) for device in devices]
    return ProcessInfo(member, "python", {}, opened, mappings, own_ipc=False)
