"""What `test_gpu_memory.py` shares with other tests."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.snapshot.kernel import procfs
from tests.support import fake_gpu
from tests.support.engine import Engine

MIB = 1 << 20
GPU_MIB = 64


def in_use(engine: Engine, mib: int) -> None:
    smi = engine.folder / "nvidia-smi"
    smi.write_text(f"#!/bin/sh\necho {fake_gpu.GPU}, Fake 1, {2 * mib}, {mib}, {mib}, Disabled\n")
    smi.chmod(0o755)


@pytest.fixture
def gpu_job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    fakes = fake_gpu.build(engine.folder)
    in_use(engine, GPU_MIB)
    found = {"CW_SNAPSHOT_LIBCUDA": str(fakes["driver"]), "PATH": f"{engine.folder}:{os.environ['PATH']}"}
    engine.environment |= found
    for name, value in found.items():
        monkeypatch.setenv(name, value)
    with fake_gpu.device(Path(f"/dev/nvidia-cw-memory-{os.getpid()}")) as device:
        engine.job("job", [fakes["job"], device, str(GPU_MIB << 10), "200000"])
        engine.wait_lines("job", 1)
        yield


def anonymous_mib(*pids: int) -> int:
    return sum(procfs.status_bytes(procfs.status(pid), "RssAnon") for pid in pids) // MIB
