"""Compiling the C programs that tests use as jobs."""

from __future__ import annotations

import os
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

JOBS = Path(__file__).with_name("jobs")
WARNINGS = ["-Wall", "-Wextra", "-Werror"]
_CCACHE = shutil.which("ccache")
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "cw-snapshot" / "ccache"


def cached_below(folder: Path) -> dict[str, str]:
    """The variables with which ccache, also below CMake, finds what was compiled in another such folder."""
    if not _CCACHE:
        return {}
    launchers = {f"CMAKE_{language}_COMPILER_LAUNCHER": _CCACHE for language in ("C", "CXX")}
    cache = {"CCACHE_DIR": str(_CACHE), "CCACHE_MAXSIZE": "1G"}
    return launchers | cache | {"CCACHE_BASEDIR": str(folder), "CCACHE_NOHASHDIR": "1"}


def _build(compiler: list[str], sources: list[Path], target: Path, options: tuple[str, ...]) -> Path:
    """Compile each source by itself and then link, since ccache keeps only objects."""
    inputs = [path.absolute() for path in sources]
    with TemporaryDirectory() as objects:
        if _CCACHE and "-c" not in options:
            flags = [
                word
                for before, word in pairwise(("", *options))
                if before == "-isystem" or (word.startswith("-") and not word.startswith(("-l", "-Wl,")))
            ]
            folder = target.absolute().parent
            for number, source in enumerate(inputs):
                if source.suffix in (".c", ".cc"):
                    inputs[number] = Path(objects, f"{number}.o")
                    command = [_CCACHE, *compiler, *flags, "-c", source, "-o", inputs[number]]
                    subprocess.run(command, cwd=folder, env=os.environ | cached_below(folder), check=True)
        subprocess.run([*compiler, "-o", target, *inputs, *options], check=True)
    return target


def compile_c(sources: list[Path], target: Path, *options: str) -> Path:
    return _build(["gcc", "-std=gnu11", "-O1", "-g", *WARNINGS], sources, target, options)


def compile_cc(sources: list[Path], target: Path, *options: str) -> Path:
    """All sources as one: the library's headers are most of the work."""
    whole, folder = target.with_suffix(".cc"), target.parent
    names = (path.relative_to(folder) if path.is_relative_to(folder) else path for path in sources)
    whole.write_text("".join(f'#include "{name}"\n' for name in names))
    return _build(["g++", "-std=c++17", *WARNINGS], [whole], target, options)


def build_jobs(folder: Path) -> dict[str, Path]:
    """Every tests/support/jobs/*.c as a program."""
    return {
        source.stem: compile_c([source], folder / source.stem, "-lpthread", "-lrt")
        for source in sorted(JOBS.glob("*.c"))
    }
