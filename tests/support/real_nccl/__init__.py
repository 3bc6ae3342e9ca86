"""NVIDIA's NCCL on a machine without a GPU.

Debian's archive of NCCL is linked, without its device code, to a stand-in for CUDA's public API. NCCL's own
host code bootstraps, loads plugins and moves bytes. A thread does what the kernels would do (kernel.cc). That
shows nothing about the driver, GPUDirect, NVLS or speed. NCCL sees neither the host's processor nor
its PCI tree (host_topology.cc).

`python -m tests.support.real_nccl` downloads the archive and CUDA's headers into a cache that clones share.

FAKE_CUDA_DEVICE  a device file: with its first CUDA call the process becomes one of the fake driver's
FAKE_CUDA_DMABUF  if set, GPUs export dma-bufs; with `pcie` also those that are mapped through PCIe
FAKE_CUDA_FABRIC  a folder that all nodes see: GPUs have fabric handles, as with multi-node NVLink (memory.cc)
FAKE_CUDA_ONE_GPU if set, cuDeviceGetCount counts one GPU
FAKE_CUDA_FAULTS  a file of faults (fake_faults.c) for export, import, map, access, unmap, release and dmabuf;
                  `large-reexport` hits only what NVIDIA reports to fail (memory.cc)
FAKE_CUDA_VERSION from 99000 on, cuGetProcAddress has a made-up variant of an import (lookup.cc)
FAKE_NCCL_TRACE   a folder: each collective or transfer adds a numbered line to the file named as $RANK
FAKE_NCCL_SHM_TAG four letters with which the names of NCCL's files in /dev/shm begin (shm_names.cc)
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import platform
import re
import shutil
import string
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.emulated.debian import CACHE, Apt, output
from tests.support import fake_gpu, fake_nccl
from tests.support.build import compile_c, compile_cc

HERE = Path(__file__).parent
VERSION = "2.29.7"
"""The release whose private structures layout.h describes. torch 2.13 pins it."""
VARIABLES = {
    # What kernel.cc can do.
    "NCCL_ALGO": "Ring",
    "NCCL_PROTO": "^LL128",
    "NCCL_ALLGATHERV_ENABLE": "0",
    # Small enough for many ranks on two cores.
    "NCCL_MAX_CTAS": "2",
    "NCCL_BUFFSIZE": str(1 << 20),
    "NCCL_LL128_BUFFSIZE": str(1 << 16),
}
"""A job on this NCCL needs them."""
PROCESSOR = 'arch="x86_64" vendor="AuthenticAMD" familyid="175" modelid="255"'
"""What NCCL sees on every host (host_topology.cc), and what a test's own topology file must state. With AMD's
processors NCCL uses P2P between two GPUs that share no PCI switch. The model is made up.
"""
SHM_TAG = "".join(string.ascii_letters[os.getpid() // 52**place % 52] for place in range(4))
"""This process's pid, as FAKE_NCCL_SHM_TAG."""
CUDA_HEADERS = ("nvidia-cuda-runtime==13.0.96", "nvidia-cuda-crt==13.0.88")
_PACKAGE = "libnccl-dev"
_FOLDER = CACHE.with_name("nccl")
_UNPACKED = _FOLDER / VERSION
_WHY_NOT = _FOLDER / "why-not"


def _download(work: Path) -> str:
    """Fill `_UNPACKED`, or say why not."""
    if platform.machine() != "x86_64":
        return f"Debian has no {_PACKAGE} for {platform.machine()}"
    apt = Apt(work, "sid", "x86_64", "contrib")
    offered = re.findall(r"^Version: (.*)", apt("apt-cache", "show", _PACKAGE), re.MULTILINE)
    known = [version for version in offered if version.startswith(f"{VERSION}-")]
    if not known:
        return f"Debian's {_PACKAGE} is now {offered[0]}, and real_nccl/layout.h describes {VERSION}"
    apt("apt-get", "download", f"{_PACKAGE}={known[0]}")
    output("dpkg-deb", "-x", next(work.glob("*.deb")), work / "root")
    output(sys.executable, "-m", "pip", "install", "--no-deps", "--target", work / "cuda", *CUDA_HEADERS)
    headers = next(work.glob("cuda/**/cuda_runtime_api.h")).parent
    kept = work / "kept"
    kept.mkdir()
    headers.rename(kept / "include")
    next(work.glob("root/**/libnccl_static.a")).rename(kept / "libnccl_static.a")
    kept.rename(_UNPACKED)
    return ""


def download() -> None:
    """Fetch what the cache lacks. A failure is kept for :func:`missing`, which every run prints."""
    _FOLDER.mkdir(parents=True, exist_ok=True)
    with (_FOLDER / "lock").open("w") as lock, TemporaryDirectory(dir=_FOLDER) as work:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            _WHY_NOT.write_text("" if there() else _download(Path(work)))
        except AssertionError as error:
            _WHY_NOT.write_text(f"the download failed: {str(error).strip().splitlines()[-1]}")


def there() -> bool:
    return _UNPACKED.is_dir()


def missing() -> str:
    """A loud line if tests must do without the real NCCL; else nothing."""
    if there():
        return ""
    why = _WHY_NOT.read_text() if _WHY_NOT.exists() else "scripts/setup-tests downloads it"
    return f"NOT TESTED WITH THE REAL NCCL, ONLY WITH OUR STAND-IN: {why}"


needed = pytest.mark.skipif(not there(), reason=missing())
"""Marks a test that our own stand-in for NCCL can't serve."""


def write_rails(folder: Path, gpus: int = 2) -> str:
    """Write the topology of an HGX board, and return its path for NCCL_TOPO_FILE.

    Each GPU has NVLink to a switch, and a NIC beside it. A rank then sends through the GPU and NIC of its
    peer's rail (PXN), and only so does NCCL group the receives from several ranks.
    """
    link = 'link_speed="16.0 GT/s PCIe" link_width="16"'
    switches = [
        f'<pci busid="0000:0{gpu + 1}:00.0" class="0x060400" {link}>'
        f'<pci busid="0000:1{gpu}:00.0" class="0x030200" {link}><gpu dev="{gpu}" sm="80">'
        '<nvlink target="0000:30:00.0" count="12" tclass="0x068000"/></gpu></pci>'
        f'<pci busid="0000:2{gpu}:00.0" class="0x020700" {link}><nic><net name="mlx5_{gpu}"/></nic></pci>'
        "</pci>"
        for gpu in range(gpus)
    ]
    path = folder / "topology.xml"
    path.write_text(f'<system version="1"><cpu numaid="0" {PROCESSOR}>{"".join(switches)}</cpu></system>')
    return str(path)


def shared_memory() -> set[Path]:
    """NCCL's files of the ranks that this process's tests have started outside containers."""
    return set(Path("/dev/shm").glob(f"nccl-{SHM_TAG}??"))


def _link(folder: Path) -> None:
    shared = ("-shared", "-fPIC", "-O1", "-Wno-unused-parameter")
    includes = (f"-I{fake_gpu.HERE}", f"-I{fake_gpu.SOURCES}", "-isystem", str(_UNPACKED / "include"))
    in_c = [fake_gpu.HERE / "fake_process.c", fake_gpu.HERE / "fake_faults.c"]
    process = compile_c(in_c, folder / "process.o", "-r", "-fPIC", *includes)
    names = ("gpu", "driver", "memory", "runtime", "kernel", "capture", "graphs", "runtime_graphs", "lookup")
    sources = [HERE / f"{name}.cc" for name in names]
    # Without -Bsymbolic, torch's empty libcudart would answer the stand-in's calls of its own functions.
    soname = "-Wl,-soname,libcuda.so.1,-Bsymbolic-functions"
    cuda = compile_cc(sources, folder / "libcuda.so.1", str(process), *shared, *includes, soname)
    compile_c([HERE / "nvml.c"], folder / "libnvidia-ml.so.1", *shared)

    archive = _UNPACKED / "libnccl_static.a"
    public = re.findall(r" [TW] (nccl[A-Za-z]+)$", output("nm", archive), re.MULTILINE)
    compile_cc(
        [HERE / f"{name}.cc" for name in ("device_code", "shm_names", "ib_table", "host_topology")],
        folder / "libnccl.so.2",
        *(*shared, "-fvisibility=hidden", "-s", str(cuda), str(archive)),
        *(f"-Wl,-u,{name}" for name in public),
        "-Wl,--wrap=mkstemp,--wrap=fopen,--wrap=realpath",
        f"-DPROCESSOR={json.dumps(PROCESSOR)}",
        # Debian 12's ld, if it may relax, turns a push of a GOT entry into a call: any profiler then crashes.
        "-Wl,--no-relax,--no-undefined,-soname,libnccl.so.2,-rpath,$ORIGIN",
    )


@cache
def libraries() -> list[Path]:
    """libnccl.so.2, libcuda.so.1 and libnvidia-ml.so.1, linked once for each state of their sources."""
    sources = [*HERE.glob("*.*"), *fake_gpu.HERE.glob("fake*"), fake_gpu.SOURCES / "cuda_abi.h"]
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in sorted(sources))).hexdigest()
    folder = _UNPACKED / f"linked-{digest[:16]}"
    with (_FOLDER / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            with TemporaryDirectory(dir=_FOLDER) as work:
                (new := Path(work, "new")).mkdir()
                _link(new)
                new.rename(folder)
    return sorted(folder.glob("lib*.so.[0-9]"))


def compile_job(sources: list[Path], target: Path, *options: str) -> Path:
    """Compile C that includes cuda.h, and link it to the stand-in for CUDA."""
    cuda = libraries()[0].with_name("libcuda.so.1")
    headers = ("-isystem", str(_UNPACKED / "include"))
    return compile_c(sources, target, *headers, str(cuda), f"-Wl,-rpath,{cuda.parent}", "-ldl", *options)


def build(folder: Path) -> dict[str, Path]:
    """As :func:`tests.support.fake_nccl.build`, with the real NCCL below the job."""
    built = fake_nccl.build(folder)
    for library in libraries():
        shutil.copy(library, folder)
    return built
