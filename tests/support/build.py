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
_CHECKOUT = Path(__file__).parents[2]
_CCACHE = shutil.which("ccache")
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "cw-snapshot" / "ccache"


def cached_below(folder: Path) -> dict[str, str]:
    """The variables with which ccache, also below CMake, finds what was compiled in another such folder."""
    if not _CCACHE:
        return {}
    launchers = {f"CMAKE_{language}_COMPILER_LAUNCHER": _CCACHE for language in ("C", "CXX")}
    cache = {"CCACHE_DIR": str(_CACHE), "CCACHE_MAXSIZE": "1G"}
    return launchers | cache | {"CCACHE_BASEDIR": str(folder), "CCACHE_NOHASHDIR": "1"}


def _through(links: dict[str, Path], word: str) -> str:
    """Return a path, or an option -I with one, as it is reached through one of these links."""
    option = "-I" if word.startswith("-I") else ""
    path = Path(word.removeprefix(option))
    for name, folder in links.items():
        if path.is_relative_to(folder):
            return f"{option}{name / path.relative_to(folder)}"
    return word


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
            # ccache goes by paths. Through these links they are the same in every clone and every run.
            links = {"built": target.absolute().parent, "checkout": _CHECKOUT}
            for name, folder in links.items():
                Path(objects, name).symlink_to(folder)
            for number, source in enumerate(inputs):
                if source.suffix in (".c", ".cc"):
                    inputs[number] = Path(objects, f"{number}.o")
                    words = [_through(links, str(word)) for word in (*flags, "-c", source)]
                    command = [_CCACHE, *compiler, *words, "-o", inputs[number]]
                    subprocess.run(
                        command, cwd=objects, env=os.environ | cached_below(Path(objects)), check=True
                    )
        subprocess.run([*compiler, "-o", target, *inputs, *options], check=True)
    return target


def compile_c(sources: list[Path], target: Path, *options: str) -> Path:
    return _build(["gcc", "-std=gnu11", "-O1", "-g", *WARNINGS], sources, target, options)


def compile_cc(sources: list[Path], target: Path, *options: str) -> Path:
    """All sources as one: the library's headers are most of the work."""
    whole = target.with_suffix(".cc")
    lines = []
    for path in sources:
        folder = next((one for one in (target.parent, _CHECKOUT) if path.is_relative_to(one)), None)
        lines.append(f'#include "{path.relative_to(folder) if folder else path}"\n')
    whole.write_text("".join(lines))
    return _build(["g++", "-std=c++17", *WARNINGS], [whole], target, (*options, f"-I{_CHECKOUT}"))


def build_jobs(folder: Path) -> dict[str, Path]:
    """Every tests/support/jobs/*.c as a program."""
    return {
        source.stem: compile_c([source], folder / source.stem, "-lpthread", "-lrt")
        for source in sorted(JOBS.glob("*.c"))
    }
