"""Unmodified torch with CUDA on a machine without it: stand-ins for NVIDIA's libraries, most of them empty.

NCCL is the real one, and CUDA that of `real_nccl`. Without it, `fake_nccl` and this folder serve.
The CPU build has no ProcessGroupNCCL. scripts/test installs this one, without NVIDIA's libraries.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support import fake_gpu, fake_nccl, real_nccl
from tests.support.build import compile_c

HERE = Path(__file__).parent
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "cw-snapshot"
TORCH = _CACHE / f"torch-2.14.1-{sys.implementation.cache_tag}"


def _about_torch(*command: str) -> str:
    libraries = sorted(TORCH.glob("torch/lib/*.so"))
    assert libraries, f"no torch in {TORCH}: scripts/test installs it"
    return subprocess.check_output([*command, *libraries], text=True, env={**os.environ, "LC_ALL": "C"})


def linked() -> dict[str, str]:
    """The symbols that torch takes from NVIDIA's libraries, each with its version or ""."""
    return dict(re.findall(r" U (_*(?:cu|nv|nccl)\w+)@*(\S*)", _about_torch("nm", "-Du")))


def _library(sources: list[Path], target: Path, *options: str) -> None:
    compile_c(
        sources, target, "-fPIC", "-shared", "-Wno-unused-parameter", f"-Wl,-soname,{target.name}", *options
    )


def build(folder: Path) -> dict[str, str]:
    """Make all libraries that torch needs; returns the variables with which Python finds it and them."""
    real = real_nccl.there()
    fakes = (real_nccl if real else fake_nccl).build(folder)
    if not real:
        driver = [HERE / "cuda.c", fake_nccl.HERE / "cuda.c"]
        driver += [fake_gpu.HERE / "fake_process.c", fake_gpu.HERE / "fake_faults.c"]
        _library(driver, fakes["cuda"], f"-I{fake_gpu.HERE}", f"-I{fake_gpu.SOURCES}")
    defined = subprocess.check_output(["nm", "-Dj", "--defined-only", fakes["cuda"]], text=True).split()
    headers = _about_torch("objdump", "-p")
    symbols = {symbol: version for symbol, version in linked().items() if symbol not in defined}
    versions = dict(re.findall(r"required from (\S+):\n.* (\S+)\n", headers))
    for name in set(re.findall(r"NEEDED +(lib(?:cu|nv)\S+)", headers)) - {fakes["cuda"].name}:
        stem, version = name.removeprefix("lib").partition(".")[0], versions.get(name, "")
        # A symbol without a version doesn't tell its library, so each such library gets them all.
        own = [symbol for symbol, its in symbols.items() if its == version and not symbol.startswith("nccl")]
        stubs, script = folder / f"{stem}.c", folder / f"{stem}.map"
        stubs.write_text("".join(f"__attribute__((weak)) long {s}(void) {{ return 0; }}\n" for s in own))
        script.write_text(f"{version} {{ global: *; }};\n")
        sources = [stubs, *(() if real else HERE.glob(f"{stem}.c")), fakes["nccl"], fakes["cuda"]]
        _library(sources, folder / name, f"-Wl,--version-script,{script}")
    return {"PYTHONPATH": str(TORCH), "LD_LIBRARY_PATH": str(folder), **real_nccl.VARIABLES}
