"""NVIDIA's own CUDA runtime and NCCL, the newest from PyPI, get our wrappers when they look functions up.

They fail soon afterwards, because the stand-in has none of the driver's private tables. By then they have
stored the functions' addresses, so we search their memory for those.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.snapshot.native import native_dir
from tests.support import real_nccl

pytestmark = [pytest.mark.slow, real_nccl.needed]

WATCHED = ["cuGetProcAddress", "cuIpcGetMemHandle", "cuIpcOpenMemHandle", "cuIpcCloseMemHandle"]
"""Those that are looked up before the failure. NCCL finds its cuMem functions later, by the first of them."""
SEARCH = """
import ctypes, json, sys
path, first_call, *names = sys.argv[1:]
ctypes.CDLL(path)[first_call](ctypes.byref(ctypes.c_void_p()), 4096)

lines = [line.split() for line in open("/proc/self/maps")]
words = set()
for before, line in zip(lines, lines[1:]):
    is_bss = len(line) == 5 and before[-1] == path
    if line[1].startswith("rw") and (line[-1] == path or is_bss):
        start, end = (int(number, 16) for number in line[0].split("-"))
        words.update(memoryview(ctypes.string_at(start, end - start)).cast("Q"))

def stored(find):
    addresses = {name: ctypes.c_void_p() for name in names}
    for name, address in addresses.items():
        find(name.encode(), ctypes.byref(address), 13000, 0, None)
    return [name for name, address in addresses.items() if address.value in words]

driver = ctypes.CDLL("libcuda.so.1")
dlsym_of_glibc = ctypes.CDLL("libc.so.6").dlsym
dlsym_of_glibc.restype = ctypes.c_void_p
unwrapped = dlsym_of_glibc(ctypes.c_void_p(driver._handle), b"cuGetProcAddress_v2")
arguments = (ctypes.c_char_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_uint64, ctypes.c_void_p)
drivers = stored(ctypes.CFUNCTYPE(ctypes.c_int, *arguments)(unwrapped))
print(json.dumps({"the driver's": drivers, "as the job finds them": stored(driver.cuGetProcAddress_v2)}))
"""


@pytest.mark.parametrize(
    ("package", "file", "first_call"),
    [
        ("nvidia-cuda-runtime", "libcudart.so.13", "cudaMalloc"),
        ("nvidia-nccl-cu13", "libnccl.so.2", "ncclMemAlloc"),
    ],
)
def test_it_stores_our_wrappers(tmp_path: Path, package: str, file: str, first_call: str) -> None:
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", tmp_path, package]
    subprocess.run(install, check=True)
    [library] = tmp_path.rglob(file)

    def stored(preload: str) -> dict[str, list[str]]:
        environment = {
            "LD_LIBRARY_PATH": str(real_nccl.libraries()[0].parent),
            "LD_PRELOAD": preload,
            "FAKE_CUDA_VERSION": "13990",  # or the runtime gives up at once
        }
        command = [sys.executable, "-I", "-c", SEARCH, library, first_call, *WATCHED]
        return dict(json.loads(subprocess.check_output(command, env=environment)))

    assert stored("")["the driver's"] == WATCHED
    preloaded = stored(str(native_dir() / "libcwnccl.so"))
    assert preloaded == {"the driver's": [], "as the job finds them": WATCHED}
