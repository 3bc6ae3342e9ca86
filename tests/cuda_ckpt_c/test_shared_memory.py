"""The stand-ins fail with shared GPU memory where and how users report it of NVIDIA's driver."""

from __future__ import annotations

import ctypes
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cw_snapshot.snapshot.native import native_dir
from tests.cuda_ckpt_c.hold import SHORT, call
from tests.support import real_nccl

pytestmark = [pytest.mark.root, pytest.mark.timeout(120), real_nccl.needed]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return real_nccl.compile_job([real_nccl.HERE / "sharing_job.c"], tmp_path_factory.mktemp("job") / "job")


@contextmanager
def locked(program: Path, words: str) -> Iterator[int]:
    """The pid of a process that has done these calls, and that the driver has then locked."""
    environment = {**os.environ, "FAKE_CUDA_DEVICE": os.devnull}
    with subprocess.Popen(
        [program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as job:
        try:
            assert job.stdin and job.stdout and job.stdout.readline() == "ready\n"
            for word in words.split():
                print(word, file=job.stdin, flush=True)
                assert job.stdout.readline() == "done\n", word
            assert "/dev/shm" not in Path(f"/proc/{job.pid}/maps").read_text()
            assert call(native_dir() / "cw-gpu", "lock", job.pid)["ok"]
            yield job.pid
        finally:
            job.kill()


@pytest.mark.parametrize(
    "words",
    [
        "export",
        "export import release",
        "export import map release unmap",
        "multicast release",
        "ipc-export",
        "ipc-export ipc-open ipc-close",
    ],
)
def test_exports_and_what_was_given_up_do_no_harm(program: Path, words: str) -> None:
    with locked(program, words) as pid:
        for step in ("checkpoint", "back"):
            assert call(native_dir() / "cw-gpu", step, pid)["ok"]


@pytest.mark.parametrize(
    "words", ["export import", "export import map", "export import map unmap", "export import map release"]
)
def test_an_import_fails_every_restore(program: Path, words: str) -> None:
    with locked(program, words) as pid:
        assert call(native_dir() / "cw-gpu", "checkpoint", pid)["ok"]
        for _ in range(2):
            (process,) = call(native_dir() / "cw-gpu", "restore", pid)["processes"]
            assert process["name"] == "CUDA_ERROR_INVALID_VALUE"


@pytest.mark.parametrize("words", ["multicast", "ipc-export ipc-open"])
def test_the_checkpoint_hangs(program: Path, words: str) -> None:
    with locked(program, words) as pid:
        (process,) = call(native_dir() / "cw-gpu", "checkpoint", "--limit", SHORT, pid)["processes"]
        assert process["outcome"] == "late"


def test_the_callers_version_chooses_the_variant() -> None:
    cuda = ctypes.CDLL(str(real_nccl.libraries()[0].with_name("libcuda.so.1")))

    def look_up(name: str, version: int) -> tuple[int | None, int]:
        address = ctypes.c_void_p()
        status = ctypes.c_int()
        flags = ctypes.c_uint64(0)
        to = ctypes.byref(address)
        assert cuda.cuGetProcAddress_v2(name.encode(), to, version, flags, ctypes.byref(status)) == 0
        return address.value, status.value

    for version, symbol in ((4010, "cuIpcOpenMemHandle"), (12000, "cuIpcOpenMemHandle_v2")):
        assert look_up("cuIpcOpenMemHandle", version) == (ctypes.cast(cuda[symbol], ctypes.c_void_p).value, 0)
    assert look_up("cuIpcOpenMemHandle_v2", 12000) == (None, 1)
    assert look_up("cuMulticastCreate", 12000) == (None, 2)
    defined = re.findall(r"^CUresult (cu\w+)\(", (real_nccl.HERE / "driver.cc").read_text(), re.MULTILINE)
    assert [name for name in defined if not look_up(name, 13000)[0]] == [], "add them to lookup.cc"
