"""Which mapped files get a copy, and when a copy is not believed."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cw_snapshot.snapshot.files.libraries.budget import BUDGET
from cw_snapshot.snapshot.files.libraries.selection import MappedLibrary, choose
from cw_snapshot.snapshot.files.libraries.take import LibrarySource, is_old_copy

MIB = 1 << 20
LIB = "/usr/lib/x86_64-linux-gnu"
SITE = "/home/ann/venv/lib/python3.12/site-packages"


@pytest.mark.parametrize(
    ("file", "copied"),
    [
        (MappedLibrary(f"{LIB}/libc.so.6", 2 * MIB, True), True),
        (MappedLibrary("/lib64/ld-linux-x86-64.so.2", MIB, True), True),
        (MappedLibrary("/usr/bin/python3.11", 7 * MIB, True), True),
        (MappedLibrary("/usr/lib/locale/locale-archive", 220 * MIB, False), True),
        (MappedLibrary(f"{SITE}/yaml/_yaml.so", 2 * MIB, True), True),
        (MappedLibrary(f"{SITE}/torch/lib/libtorch_cpu.so", 400 * MIB, True), False),
        (MappedLibrary("/usr/local/cuda/lib64/libcublas.so.12", 100 * MIB, True), False),
        (MappedLibrary("/data/shard.bin", MIB, False), False),
        (MappedLibrary("/home/ann/old-libraries/0/root/secret", MIB, True), False),
        (MappedLibrary("/libraries/index", MIB, False), False),
        (MappedLibrary("/var/lib/sss/mc/passwd", MIB, False), False),
    ],
)
def test_what_is_copied(file: MappedLibrary, copied: bool) -> None:
    assert choose([file], BUDGET) == [file] * copied


@pytest.mark.parametrize("folder", [LIB, "/usr/lib64", "/run/nvidia/driver/usr/lib64", f"{SITE}/nixl.libs"])
def test_drivers_never_are(folder: str) -> None:
    names = ["libcuda.so.570.86.15", "libnvidia-ml.so.1", "libgdrapi.so.2", "libibverbs.so.1.14.44.0"]
    names += ["libmlx5-0a1b2c3d.so.1.24", "libefa.so.1", "libibverbs/librxe-rdmav34.so", "librdmacm.so.1"]
    runtime = MappedLibrary(f"{folder}/libcudart.so.12", MIB, True)
    assert choose([runtime, *(MappedLibrary(f"{folder}/{name}", MIB, True) for name in names)], BUDGET) == [
        runtime
    ]


def test_the_budget_goes_to_the_system_first_and_old_copies_need_none() -> None:
    libc, large = (
        MappedLibrary(f"{LIB}/libc.so.6", 2 * MIB, True),
        MappedLibrary(f"{LIB}/libLLVM.so", 9 * MIB, True),
    )
    old = MappedLibrary(f"/state/old-libraries/0{LIB}/libm.so.6", 50 * MIB, True, old_copy=True)
    own = [MappedLibrary(f"{SITE}/{n:02}.so", MIB, True) for n in range(40)]
    files = [*own, large, libc, old]
    assert choose(files, 0) == [old]
    assert choose(files, 4 * MIB) == [old, libc, *own[:2]]
    assert choose(files, BUDGET) == [old, libc, large, *own[:32]]


@pytest.mark.parametrize("size", [None, 100, 9000])
def test_a_library_that_is_overwritten_while_it_is_read(tmp_path: Path, size: int | None) -> None:
    (library := tmp_path / "lib.so").write_bytes(b"x" * 5000)
    source, buffer = LibrarySource(os.open(library, os.O_RDONLY)), bytearray(b"?" * 8192)
    if size:
        library.write_bytes(b"y" * size)
    source.read_into(0, memoryview(buffer))
    source.finish()
    assert source.intact == (size is None) == (buffer == b"x" * 5000 + bytes(3192))


@pytest.mark.root
def test_a_users_folder_of_our_name_is_not_ours(tmp_path: Path) -> None:
    (folder := tmp_path / "old-libraries").mkdir(mode=0o700)
    assert is_old_copy(f"{folder}/0/lib.so")
    for theirs in (folder, tmp_path):
        os.chown(theirs, 1, 1)
        assert not is_old_copy(f"{folder}/0/lib.so")
        os.chown(theirs, 0, 0)
