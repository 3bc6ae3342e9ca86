"""A program that answers queries about the GPUs from NVML, in the format of nvidia-smi.

It runs in a process of its own, since a sick driver hangs or crashes its callers, and needs only the standard
library. Each line on stdin is a query: `gpus`, `processes`, `driver`, `domains` or `links UUID...`. The
answer is its rows and an empty line. If a query can't be answered, the program prints why to stderr and exits
with status 1.

Numbers and layouts are those of nvml.h. Every driver that can checkpoint has these functions.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from ctypes import byref, c_uint, c_uint64, c_void_p
from uuid import UUID

_NO_PERMISSION = 4
_INSUFFICIENT_SIZE = 7
_TEXT_BYTES = 96
_UNKNOWN_SIZE = (1 << 64) - 1
_UNKNOWN = "[N/A]"
_VERSION_2 = 2 << 24
"""A structure's field `version` holds its size, and its version in the highest byte."""
_FABRIC_COMPLETED = 3
_P2P_READ = 0
_P2P_WRITE = 1
_P2P_NVLINK = 2
_PCIE_PATHS = {0: "PIX", 10: "PIX", 20: "PXB", 30: "PHB", 40: "NODE", 50: "SYS"}
"""nvmlGpuTopologyLevel_t, by the names of `nvidia-smi topo -m`."""


class _NvmlMemory(ctypes.Structure):
    """nvmlMemory_v2_t. Unlike version 1, and like nvidia-smi, it doesn't count reserved memory as used."""

    _fields_ = (
        ("version", c_uint), ("total", c_uint64), ("reserved", c_uint64), ("free", c_uint64),
        ("used", c_uint64),
    )  # fmt: skip


class _NvmlProcess(ctypes.Structure):
    """nvmlProcessInfo_t."""

    _fields_ = (("pid", c_uint), ("used", c_uint64), ("instances", c_uint * 2))


class _NvmlFabric(ctypes.Structure):
    """nvmlGpuFabricInfo_v2_t."""

    _fields_ = (
        ("version", c_uint), ("cluster", ctypes.c_ubyte * 16), ("status", c_uint), ("clique", c_uint),
        ("state", ctypes.c_ubyte), ("health", c_uint),
    )  # fmt: skip


def _require(status: int, what: str) -> None:
    if status:
        raise OSError(f"NVML error {status} in {what}")


def _devices(nvml: ctypes.CDLL) -> Iterator[tuple[c_void_p, int]]:
    """Yield the handle of each GPU that we may open, with NVML's status for it."""
    count = c_uint()
    _require(nvml.nvmlDeviceGetCount_v2(byref(count)), "counting the GPUs")
    for index in range(count.value):
        device = c_void_p()
        status = nvml.nvmlDeviceGetHandleByIndex_v2(index, byref(device))
        if status != _NO_PERMISSION:
            yield device, status


def _text(nvml: ctypes.CDLL, name: str, device: c_void_p) -> str:
    text = ctypes.create_string_buffer(_TEXT_BYTES)
    failed = not device or getattr(nvml, f"nvmlDeviceGet{name}")(device, text, len(text))
    return _UNKNOWN if failed else text.value.decode(errors="replace").replace(",", " ")


def _memory(nvml: ctypes.CDLL, device: c_void_p) -> tuple[_NvmlMemory, int]:
    memory = _NvmlMemory(ctypes.sizeof(_NvmlMemory) | _VERSION_2)
    return memory, nvml.nvmlDeviceGetMemoryInfo_v2(device, byref(memory))


def _gpu_rows(nvml: ctypes.CDLL) -> Iterator[str]:
    for device, status in _devices(nvml):
        mig = c_uint()
        if not status:
            nvml.nvmlDeviceGetMigMode(device, byref(mig), byref(c_uint()))  # most models refuse
            memory, status = _memory(nvml, device)
        if status:
            sizes = [f"[NVML error {status}]"] * 3
        else:
            sizes = [str(size >> 20) for size in (memory.total, memory.used, memory.free)]
        names = [_text(nvml, "UUID", device), _text(nvml, "Name", device)]
        yield ", ".join([*names, *sizes, "Enabled" if mig else "Disabled"])


def _process_rows(nvml: ctypes.CDLL) -> Iterator[str]:
    for device, handle_error in _devices(nvml):
        if handle_error:
            continue
        _, memory_error = _memory(nvml, device)
        if memory_error:  # the GPU is unhealthy
            continue
        count = c_uint()
        status = _INSUFFICIENT_SIZE
        while status == _INSUFFICIENT_SIZE:  # the call has set `count`; more may start before the next
            count.value += 16
            processes = (_NvmlProcess * count.value)()
            status = nvml.nvmlDeviceGetComputeRunningProcesses_v3(device, byref(count), processes)
        # Without one healthy GPU's rows, the job would seem to have no memory there.
        _require(status, "listing a GPU's processes")
        uuid = _text(nvml, "UUID", device)
        for process in processes[: count.value]:
            used_mib = _UNKNOWN if process.used == _UNKNOWN_SIZE else process.used >> 20
            yield f"{uuid}, {process.pid}, {used_mib}"


def _link(nvml: ctypes.CDLL, first: c_void_p, second: c_void_p) -> str:
    """Return how two GPUs reach each other; empty if NVML does not tell."""
    works = {}
    for kind in (_P2P_READ, _P2P_WRITE, _P2P_NVLINK):
        status = c_uint()
        if nvml.nvmlDeviceGetP2PStatus(first, second, kind, byref(status)):
            return ""
        works[kind] = not status.value
    peer_to_peer = works[_P2P_READ] and works[_P2P_WRITE]
    if peer_to_peer and works[_P2P_NVLINK]:  # their places on the bus don't matter then
        return "NVLink"
    level = c_uint()
    if nvml.nvmlDeviceGetTopologyCommonAncestor(first, second, byref(level)):
        return ""
    return f"PCIe ({_PCIE_PATHS.get(level.value, level.value)}) {'with' if peer_to_peer else 'without'} P2P"


def _link_rows(nvml: ctypes.CDLL, *uuids: str) -> Iterator[str]:
    devices = {}
    for uuid in uuids:
        device = c_void_p()
        if not nvml.nvmlDeviceGetHandleByUUID(uuid.encode(), byref(device)):
            devices[uuid] = device
    for first, second in itertools.combinations(devices, 2):
        link = _link(nvml, devices[first], devices[second])
        if link:
            yield f"{first} {second}, {link}"


def _driver_rows(nvml: ctypes.CDLL) -> Iterator[str]:
    text = ctypes.create_string_buffer(_TEXT_BYTES)
    _require(nvml.nvmlSystemGetDriverVersion(text, len(text)), "reading the driver's version")
    yield text.value.decode(errors="replace")


def _domain_rows(nvml: ctypes.CDLL) -> Iterator[str]:
    """Yield CLUSTER.CLIQUE for each GPU with multi-node NVLink, by the rule of NCCL's mnnvl.cc."""
    for device, handle_error in _devices(nvml):
        fabric = _NvmlFabric(ctypes.sizeof(_NvmlFabric) | _VERSION_2)
        if handle_error or nvml.nvmlDeviceGetGpuFabricInfoV(device, byref(fabric)) != 0:
            continue
        if fabric.state == _FABRIC_COMPLETED and any(fabric.cluster):
            yield f"{UUID(bytes=bytes(fabric.cluster))}.{fabric.clique}"


_QUERIES: dict[str, Callable[..., Iterator[str]]] = {
    "gpus": _gpu_rows,
    "processes": _process_rows,
    "driver": _driver_rows,
    "domains": _domain_rows,
    "links": _link_rows,
}


def main() -> None:
    try:
        nvml = ctypes.CDLL(os.environ.get("CW_SNAPSHOT_LIBNVML") or "libnvidia-ml.so.1")
        _require(nvml.nvmlInit_v2(), "nvmlInit")
        for query in sys.stdin:
            name, *uuids = query.split()
            rows = _QUERIES[name](nvml, *uuids)
            print("".join(f"{row}\n" for row in rows), flush=True)
    except (OSError, AttributeError) as error:  # ctypes raises the second for a missing function
        sys.exit(str(error))


if __name__ == "__main__":
    main()
