"""The driver's calls that all of the check's own jobs make. Signatures are those of cuda.h."""

from __future__ import annotations

import ctypes
import os
import sys
from ctypes import byref, c_int, c_size_t, c_void_p

PART = 2 << 20
"""Bytes that are written or compared at once. Also the granularity of mapped GPU memory."""
RANK = int(os.environ.get("RANK", "0"))
WORLD = int(os.environ.get("WORLD_SIZE", "1"))


def expect(condition: bool, failure: str) -> None:
    """End the job unless the condition holds. The check looks for this line in the job's log."""
    if not condition:
        sys.exit(f"FAILED on rank {RANK}: {failure}")


def call(library: ctypes.CDLL, name: str, *arguments: object) -> None:
    """Call a C function that returns 0 on success, and end the job if it fails."""
    error_code = getattr(library, name)(*arguments)
    expect(not error_code, f"{name} returned {error_code}")


class Gpu:
    def __init__(self, number: int) -> None:
        self.driver = ctypes.CDLL("libcuda.so.1")
        device = c_int()
        self.context = c_void_p()
        call(self.driver, "cuInit", 0)
        call(self.driver, "cuDeviceGet", byref(device), number)
        call(self.driver, "cuDevicePrimaryCtxRetain", byref(self.context), device)
        self.device = device.value
        self.make_current()

    def make_current(self) -> None:
        call(self.driver, "cuCtxSetCurrent", self.context)

    def allocate(self, size: int, function: str = "cuMemAlloc_v2") -> c_void_p:
        address = c_void_p()
        call(self.driver, function, byref(address), c_size_t(size))
        return address

    def write(self, address: c_void_p, data: bytes) -> None:
        call(self.driver, "cuMemcpyHtoD_v2", address, data, c_size_t(len(data)))

    def read(self, address: c_void_p, size: int) -> bytes:
        host_buffer = ctypes.create_string_buffer(size)
        call(self.driver, "cuCtxSynchronize")
        call(self.driver, "cuMemcpyDtoH_v2", host_buffer, address, c_size_t(size))
        return host_buffer.raw

    def holds(self, address: c_void_p, data: bytes) -> bool:
        return self.read(address, len(data)) == data
