"""Unmodified torch with CUDA on a machine without it: stand-ins for NVIDIA's libraries, most of them empty.

NCCL is the real one, and CUDA that of `real_nccl`. Without it, `fake_nccl` and this folder serve.
The CPU build has no ProcessGroupNCCL. scripts/setup-tests installs this one, without NVIDIA's libraries.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support import fake_gpu, fake_nccl, real_nccl
from tests.support.build import compile_c

HERE = Path(__file__).parent
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "cw-snapshot"
TORCH = _CACHE / f"torch-2.14.1-{sys.implementation.cache_tag}"
_TORCHS_NVML = (
    *("nvmlDeviceGetHandleByPciBusId_v2", "nvmlDeviceGetComputeRunningProcesses"),
    *("nvmlDeviceGetNvLinkRemoteDeviceType", "nvmlDeviceGetNvLinkRemotePciInfo_v2"),
    *("nvmlSystemGetCudaDriverVersion_v2", "nvmlDeviceGetGpuFabricInfoV"),
)
"""torch looks them up before its first expandable segment (c10/cuda/driver_api.h). Their stubs do nothing."""


def _about_torch(*command: str) -> str:
    libraries = sorted(TORCH.glob("torch/lib/*.so"))
    assert libraries, f"no torch in {TORCH}: scripts/setup-tests installs it"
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
        has_functions = stem == "cupti" or not real  # the stand-in below the real NCCL has those of cudart
        sources = [stubs, *(HERE.glob(f"{stem}.c") if has_functions else ()), fakes["nccl"], fakes["cuda"]]
        _library(sources, folder / name, f"-Wl,--version-script,{script}")
    return {"PYTHONPATH": str(TORCH), "LD_LIBRARY_PATH": str(folder), **real_nccl.VARIABLES}


def for_expandable_segments(folder: Path, variables: Mapping[str, str]) -> dict[str, str]:
    """Build what torch looks up before its first expandable segment, and add it to `build`'s variables."""
    folder.mkdir()
    library = compile_c([HERE / "entry_points.c"], folder / "entry_points.so", "-shared", "-fPIC")
    stubs = folder / "stubs.c"
    stub = '__attribute__((weak)) int stub_{0}(void) __asm__("{0}"); int stub_{0}(void) {{ return 0; }}\n'
    stubs.write_text("".join(map(stub.format, _TORCHS_NVML)))
    # The stand-in answers that call with an error, which torch does not bear.
    options = ("-shared", "-fPIC", "-Wno-unused-parameter", "-DnvmlDeviceGetGpuFabricInfoV=unused")
    compile_c([real_nccl.HERE / "nvml.c", stubs], folder / "libnvidia-ml.so.1", *options)
    search = f"{folder}:{variables['LD_LIBRARY_PATH']}"
    return {**variables, "LD_PRELOAD": str(library), "LD_LIBRARY_PATH": search}
