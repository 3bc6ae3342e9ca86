"""Our declarations of the driver's structures, constants and functions equal those of NVIDIA's cuda-python.

The stand-in for the driver includes our own header, so no other test could find a mistake in it.
"""

from __future__ import annotations

import ctypes
import re
import subprocess
import sys

import pytest

from tests.support.build import compile_c
from tests.support.fake_gpu import SOURCES
from tests.support.shared import shared

STRUCTURES = {
    "cw_lock_args": ("CUcheckpointLockArgs", {"timeout_ms": "timeoutMs"}),
    "cw_checkpoint_args": ("CUcheckpointCheckpointArgs", {"custom_storage": "customStorageInfo_out"}),
    "cw_restore_args": (
        "CUcheckpointRestoreArgs",
        {"pairs": "gpuPairs", "pair_count": "gpuPairsCount", "custom_storage": "customStorageInfo_out"},
    ),
    "cw_unlock_args": ("CUcheckpointUnlockArgs", {}),
    "cw_gpu_pair": ("CUcheckpointGpuPair", {"old_uuid": "oldUuid", "new_uuid": "newUuid"}),
    "cw_storage": (
        "CUcheckpointCustomStorageInfo",
        {"operation": "handle", "gpus": "perDeviceData", "count": "deviceCount"},
    ),
    "cw_storage_gpu": (
        "CUcheckpointCustomStoragePerDeviceData",
        {"address": "devPtr", "size": "size", "stream": "stream"},
    ),
}
"""For each of ours, NVIDIA's name, and NVIDIA's names of the fields that we use."""
TYPES = {
    **dict.fromkeys(["int", "unsigned int", "CUdevice", "CUresult", "CUdevice_attribute"], ctypes.c_int32),
    **dict.fromkeys(["size_t", "uint64_t", "cuuint64_t", "CUdeviceptr"], ctypes.c_int64),
    **dict.fromkeys(["CUstream", "CUcontext", "CUcheckpointOperationHandle"], ctypes.c_void_p),
    "char": ctypes.c_char,
    "CUuuid": ctypes.c_char * 16,
}
HEADER = (SOURCES / "cuda_abi.h").read_text()


@pytest.fixture(scope="session")
@shared
def bindings(tmp_path_factory):
    """Not in our environment, where torch would begin to use it."""
    folder = tmp_path_factory.mktemp("cuda-python")
    packages = ["cuda-bindings==13.5.1", "cuda-pathfinder"]
    install = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-deps",
        "--no-compile",
        "--target",
        folder,
    ]
    subprocess.run([*install, *packages], check=True)
    return folder


@pytest.fixture
def declarations(bindings):
    return (bindings / "cuda/bindings/cydriver.pxd").read_text()


def type_of(declared):
    return ctypes.c_void_p if "*" in declared else TYPES[declared.removeprefix("const ").strip()]


def values_in_c(expressions, folder):
    prints = "".join(f'printf("%ld\\n", (long)({expression}));' for expression in expressions)
    source = folder / "values.c"
    source.write_text(f'#include "cuda_abi.h"\n#include <stdio.h>\nint main(void) {{ {prints} }}\n')
    printed = subprocess.check_output([compile_c([source], folder / "values", f"-I{SOURCES}")])
    return dict(zip(expressions, map(int, printed.split()), strict=True))


def test_structures(declarations, tmp_path):
    assert set(re.findall(r"(?m)^struct (\w+) \{", HEADER)) == STRUCTURES.keys()
    expected = {}
    for ours, (theirs, names) in STRUCTURES.items():
        body = re.search(rf"cdef struct {theirs}_st:\n(.*?)\n +ctypedef", declarations, re.DOTALL)[1]
        fields = [
            (name, type_of(kind) * int(count) if count else type_of(kind))
            for kind, name, count in re.findall(r"(?m)^ +(.+) (\w+)(?:\[(\d+)\])?$", body)
        ]
        structure = type(theirs, (ctypes.Structure,), {"_fields_": fields})
        expected[f"sizeof(struct {ours})"] = ctypes.sizeof(structure)
        for our_name, their_name in names.items():
            expected[f"offsetof(struct {ours}, {our_name})"] = getattr(structure, their_name).offset
            expected[f"sizeof(((struct {ours} *)0)->{our_name})"] = getattr(structure, their_name).size
    assert values_in_c(list(expected), tmp_path) == expected


LOOKS_UP = """
import sys
sys.path.insert(0, sys.argv[1])
from cuda.bindings import driver
known = dict(vars(driver))
for kind in (driver.CUresult, driver.CUprocessState, driver.CUdevice_attribute):
    known |= kind.__members__
print(*(int(known[name]) for name in sys.argv[2:]))
"""


def test_constants(bindings, tmp_path):
    names = sorted(set(re.findall(r"\b(CU(?:DA)?_[A-Z_]+)(?=,| =)", HEADER)))
    assert len(names) > 15
    printed = subprocess.check_output([sys.executable, "-IS", "-c", LOOKS_UP, bindings, *names])
    assert values_in_c(names, tmp_path) == dict(zip(names, map(int, printed.split()), strict=True))


def our_signatures():
    """Return the parameters of each function that we look up, by its name."""
    sources = "".join((SOURCES / name).read_text() for name in ("cwcuda.c", "arenas.c"))
    signatures = {
        name: parameters
        for parameters, lookup in re.findall(r"int \(\*\w+\)\((.*)\) = cw_driver_function\(([^;]*);", sources)
        for name in re.findall(r'"(\w+)"', lookup)
    }
    for field, name in re.findall(r'FIND\((\w+), "(\w+)"\)', sources):
        signatures[name] = re.search(rf"int \(\*{field}\)\(([^)]*)\);", sources)[1]
    assert signatures.keys() == set(re.findall(r'"(cu[A-Z]\w+)"', sources))
    return signatures


def test_signatures(declarations):
    for name, parameters in our_signatures().items():
        theirs = re.search(rf"cdef CUresult {name.removesuffix('_v2')}\((.*)\) except", declarations)[1]
        expected = [type_of(parameter.rpartition(" ")[0]) for parameter in theirs.split(", ")]
        assert list(map(type_of, parameters.split(", "))) == expected, name
