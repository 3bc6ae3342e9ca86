"""What programs and libraries need from the machine that runs them."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from elftools.elf.elffile import ELFFile
from workshop import GLIBC, fail

LOADER = {"x86_64": "ld-linux-x86-64.so.2", "aarch64": "ld-linux-aarch64.so.1"}
LIBC = (
    "libc.so.6",
    "libdl.so.2",
    "libm.so.6",
    "libpthread.so.0",
    "libresolv.so.2",
    "librt.so.1",
    "libutil.so.1",
)
_GLIBC_FILES = {*LIBC, *LOADER.values()}
_FROM_THE_JOB = {"libnccl.so.2"}


def binaries(folder: Path) -> list[Path]:
    def is_elf(path: Path) -> bool:
        with path.open("rb") as file:
            return file.read(4) == b"\x7fELF"

    return [
        p for p in sorted(folder.rglob("*")) if p.suffix not in (".py", ".pyc") and p.is_file() and is_elf(p)
    ]


def _needed(path: Path) -> set[str]:
    with path.open("rb") as file:
        sections = ELFFile(file).iter_sections("SHT_DYNAMIC")
        return {tag.needed for section in sections for tag in section.iter_tags("DT_NEEDED")}


def closure(files: list[Path], folders: list[Path]) -> set[Path]:
    """The libraries in `folders` that `files` load, directly or not, without glibc's."""
    known = _GLIBC_FILES | _FROM_THE_JOB | {file.name for file in files}
    found, queue = set(), list(files)
    for file in queue:
        for name in _needed(file) - known:
            library = next((folder / name for folder in folders if (folder / name).exists()), None)
            if library is None:
                fail(f"{file} needs {name}, which no package in packaging/inputs.py has")
            known.add(name)
            found.add(library)
            queue.append(library)
    return found


def check(files: Iterable[Path], arch: str) -> None:
    """Exit unless `files` are for `arch` and need nothing but each other and a glibc as old as GLIBC."""
    files = list(files)
    closure(files, [])
    allowed = {f"2.{minor}" for minor in range(int(GLIBC.split(".")[1]) + 1)}
    for path in files:
        with path.open("rb") as file:
            elf = ELFFile(file)
            if elf["e_machine"] != f"EM_{arch.upper()}":
                fail(f"{path} is not for {arch}")
            sections = elf.iter_sections("SHT_GNU_verneed")
            names = [v.name for s in sections for _, versions in s.iter_versions() for v in versions]
        for name in names:
            if name.startswith("GLIBC_") and ".".join(name[6:].split(".")[:2]) not in allowed:
                fail(f"{path} needs {name}")
