"""What `test_gpu_check.py` shares with other tests."""

from __future__ import annotations

import json
import os
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.errors import ExitCode
from tests.support import fake_gpu, fake_nccl
from tests.support.build import compile_c
from tests.support.engine import COMMAND
from tests.support.fake_gpu import GPU, KIB, OTHER_GPU

PROJECT = Path(__file__).parents[3]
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


def check(*options: str | Path, program: Path = COMMAND) -> dict[str, Any]:
    """Run the command as a user whose Python does not work; returns what its archive says, by step."""
    python = Path("broken-python").absolute()
    python.write_text("#!/bin/sh\nexit 127\n")
    python.chmod(0o755)
    words = [program, "gpu-check", "--json", "--work", ".", "--python", python, *options]
    done = subprocess.run(words, stdout=subprocess.PIPE, check=False)
    (path,) = Path().glob("gpu-check-*.tar.gz")
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
    report = json.loads(files["gpu-check/check.json"])
    assert report["steps"] == json.loads(done.stdout)["steps"]
    assert b"not-for-the-archive" not in b"".join(files.values())
    assert not list(Path().glob("cw-gpu-check-*"))
    steps = {step["name"]: step for step in report["steps"]}
    expected = [ExitCode.FAILURES] if judged(steps, "FAILED") else [ExitCode.OK, ExitCode.WARNINGS]
    assert done.returncode in expected
    return steps


def judged(steps: dict[str, Any], verdict: str) -> dict[str, str]:
    return {name: step["why"] for name, step in steps.items() if step["verdict"] == verdict}
