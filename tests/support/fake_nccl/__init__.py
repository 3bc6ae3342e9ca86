"""Stand-ins for libnccl.so.2 and libcuda.so.1, and a job that uses them (job.c).

The NCCL moves real bytes over TCP, on asynchronous streams, and completes no call before its peers have made
theirs. Like NCCL it keeps its first address, serves each unique id once from a thread with a listening
socket, and calls some of its own exports. A living communicator has threads and a file in /dev/shm, and
counts as imported GPU memory, with which the fake driver's restore fails. Stale handles and calls that don't
match print `fake NCCL: misuse`.

Also like NCCL: ranks meet over one NIC, whatever the plugin uses; a blocking communicator connects two ranks
in the first call that needs it, and holds the caller there (but see NCCL_RUNTIME_CONNECT); Destroy waits for
threads that poll; versions 2.28 and 2.29 forget their plugin (but see NCCL_NET_PLUGIN_REF_COUNT).

FAKE_CUDA_DEVICE      a device file: with its first communicator the process becomes one of the fake driver's
FAKE_NCCL_SYNC        if set, each unit completes inside its call
FAKE_NCCL_TRACE       a folder: each data call adds a numbered line to the file named as $RANK
FAKE_NCCL_FAULTS      a file of faults (fake_gpu/fake_faults.c) for functions by their full name, and
                      for `bootstrap`, the asynchronous part of an init; there -1 hangs until an abort
FAKE_NCCL_NET         the path of a net plugin that carries the payloads; or NCCL_NET_PLUGIN
FAKE_NCCL_NET_STAYS   if set, the plugin is never finalized, as before NCCL 2.28
FAKE_NCCL_POLL_MS     how often threads look whether to stop; 10 if not set, 500 in NCCL
FAKE_NCCL_VERSION     23007 if not set
NCCL_SOCKET_IFNAME    the start of an interface's name; `lo` if not set
NCCL_SET_THREAD_NAME  threads have names only if it is 1
"""

from __future__ import annotations

import shutil
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support import fake_gpu
from tests.support.build import compile_c

HERE = Path(__file__).parent
_FILES = {"cuda": "libcuda.so.1", "nccl": "libnccl.so.2", "job": "nccl_job"}


@cache
def _built() -> TemporaryDirectory[str]:
    """Compiled once by each process."""
    made = TemporaryDirectory(prefix="fake-nccl-")
    cuda, nccl, job = (Path(made.name, file) for file in _FILES.values())
    common = [f"-I{fake_gpu.HERE}", f"-I{fake_gpu.SOURCES}", "-O0", "-fPIC", "-Wno-unused-parameter"]
    common += ["-Wl,-rpath,$ORIGIN", "-pthread", "-ldl"]
    sources = [HERE / "cuda.c", fake_gpu.HERE / "fake_process.c", fake_gpu.HERE / "fake_faults.c"]
    compile_c(sources, cuda, "-shared", f"-Wl,-soname,{cuda.name}", *common)
    sources = [HERE / name for name in ("comms.c", "links.c", "net.c", "streams.c")]
    compile_c(sources, nccl, "-shared", f"-Wl,-soname,{nccl.name}", str(cuda), *common)
    compile_c([HERE / "job.c"], job, str(nccl), str(cuda), *common)
    return made


def build(folder: Path) -> dict[str, Path]:
    """`nccl`, `cuda` and `job`, in that folder."""
    shutil.copytree(_built().name, folder, dirs_exist_ok=True)
    return {name: folder / file for name, file in _FILES.items()}
