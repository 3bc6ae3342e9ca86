"""Our dlsym changes nothing for other programs, and leads those that open NCCL by name to our wrappers."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu.sharing import SharedObjects, SharingKind, shared_objects
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import native_dir
from tests.nccl_ckpt_c.conftest import HERE, Start, join, take
from tests.support.build import compile_c

INSTALLED = str(native_dir() / "libcwnccl.so")


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("lookups")
    source = [HERE / "lookups.c"]
    for name in ("first", "second", "local", "interposer"):
        compile_c(source, folder / f"{name}.so", "-shared", "-fPIC", f'-DNAME="{name}"', f"-D{name.upper()}")
    compile_c(source, folder / "program", '-DNAME="program"', "-DPROGRAM", "-rdynamic")
    return folder


@pytest.mark.parametrize(
    "preloads",
    [
        "ours",
        "ours first second",
        "first ours second",
        "first second ours",
        "ours interposer",
    ],
)
def test_other_programs_see_no_change(programs: Path, preloads: str) -> None:
    def output(names: list[str]) -> str:
        paths = [INSTALLED if name == "ours" else f"{programs}/{name}.so" for name in names]
        command = [programs / "program", programs / "local.so"]
        return subprocess.check_output(command, env={"LD_PRELOAD": ":".join(paths)}, text=True)

    names = preloads.split()
    without = output([name for name in names if name != "ours"])
    assert output(names) == without
    assert "local: default only_local = local" in without or "interposer" in names
    assert ("first: next name = second" in without) == ("second" in names)
    assert ("made_up = interposer" in without) == ("interposer" in names)


def test_a_dlsym_ahead_of_ours_is_noted(programs: Path) -> None:
    environment = {"LD_PRELOAD": f"{programs}/interposer.so:{INSTALLED}"}
    pipe = subprocess.PIPE
    with subprocess.Popen(
        ["/bin/sh", "-c", "echo; read x"], env=environment, stdin=pipe, stdout=pipe
    ) as shell:
        assert shell.stdout and shell.stdout.readline()
        rows = shared_objects(shell.pid, procfs.mappings(shell.pid))
    assert rows == [SharedObjects(SharingKind.OTHER_DLSYM, 1, f"{programs}/interposer.so", by_nccl=False)]


@pytest.mark.parametrize("place", ["before", "after"])
def test_a_program_with_address_sanitizer_starts(place: str) -> None:
    """It calls dlsym before any constructor has run."""
    asan = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    preloads = f"{asan}:{INSTALLED}" if place == "before" else f"{INSTALLED}:{asan}"
    environment = {"LD_PRELOAD": preloads, "ASAN_OPTIONS": "verify_asan_link_order=0:detect_leaks=0"}
    assert subprocess.check_output(["/bin/echo", "runs"], env=environment) == b"runs\n"


def test_nccl_opened_by_name_is_taken(start: Start) -> None:
    rank = start()
    rank("ours = real; 0")
    join([rank], "a")
    take([rank])
    assert rank("total(a, 4)") == 4


def test_a_second_copy_of_nccl_keeps_its_own_functions(
    start: Start, nccl_builds: Path, tmp_path: Path
) -> None:
    copy = shutil.copy(nccl_builds / "hollow/libnccl.so.2", tmp_path / "libnccl-copy.so")
    address = "ctypes.cast({}.ncclAllReduce, c_void_p).value".format
    rank = start("hollow")
    assert rank(address("real")) == rank(address("ours")) != rank(address(f"ctypes.CDLL('{copy}')"))


def test_a_job_that_looks_up_an_unknown_function_runs_but_is_refused(start: Start) -> None:
    rank = start("hollow")
    assert rank("future = real.ncclFromTheFuture; future(a := init()), reduce(a)") == (0, 0)
    assert rank.tell()["refusals"] == ["ncclFromTheFuture, which is unknown (see CWSNAP_NCCL_UNUSED)"]
