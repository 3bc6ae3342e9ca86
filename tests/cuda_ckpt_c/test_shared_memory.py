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
def started(program: Path, **variables: str) -> Iterator[subprocess.Popen[str]]:
    environment = {**os.environ, "FAKE_CUDA_DEVICE": os.devnull, **variables}
    pipe = subprocess.PIPE
    with subprocess.Popen([program], stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=environment) as job:
        try:
            assert job.stdout and job.stdout.readline() == "ready\n"
            yield job
        finally:
            job.kill()


def do(job: subprocess.Popen[str], words: str) -> None:
    """A call with `!` before its word must fail."""
    assert job.stdin and job.stdout
    for word in words.split():
        print(word.lstrip("!"), file=job.stdin, flush=True)
        assert job.stdout.readline() == ("failed\n" if word.startswith("!") else "done\n"), word


@contextmanager
def locked(program: Path, words: str) -> Iterator[int]:
    """The pid of a process that has done these calls, and that the driver has then locked."""
    with started(program) as job:
        do(job, words)
        assert "/dev/shm" not in Path(f"/proc/{job.pid}/maps").read_text()
        assert call(native_dir() / "cw-gpu", "lock", job.pid)["ok"]
        yield job.pid


def test_handles_change_and_a_mapping_needs_access(program: Path, tmp_path: Path) -> None:
    faults = tmp_path / "faults"
    with started(program, FAKE_CUDA_FAULTS=str(faults)) as job:
        do(job, "export import map !write access write unmap release !release !map")
        do(job, "import new-value release import old-value")
        faults.write_text("import -1 2 once\n")
        do(job, "!import import")


def test_a_checkpoint_ends_and_reports_open_descriptors(program: Path) -> None:
    with started(program, FAKE_CUDA_DMABUF="1") as job:
        do(job, "export import map dmabuf unmap release export")
        for step in ("lock", "checkpoint", "back"):
            assert call(native_dir() / "cw-gpu", step, job.pid)["ok"]
        do(job, "!import export import")
        said = job.communicate()[1]
        assert "a dma-buf is open" in said and "an export is open" in said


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
    sources = "".join((real_nccl.HERE / name).read_text() for name in ("driver.cc", "memory.cc"))
    defined = re.findall(r"^CUresult (cu\w+)\(", sources, re.MULTILINE)
    assert [name for name in defined if not look_up(name, 13000)[0]] == [], "add them to lookup.cc"
