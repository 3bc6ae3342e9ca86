"""GPU memory that a job maps by itself: as torch's expandable segments, and shared with another process.

    mapped_memory.py FD    the other process of :class:`SharedSegment`, on a unix socket

A part is one physical allocation, usually of `PART` bytes. Structures and constants are those of cuda.h.
"""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
import sys
from collections import deque
from ctypes import byref, c_int, c_size_t, c_uint64, c_void_p
from pathlib import Path

from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_calls import PART, Gpu, call, expect

PINNED = 1
POSIX_FILE_DESCRIPTOR = 1
ON_DEVICE = 1
READ_WRITE = 3
NO_FLAGS = c_uint64(0)
RESERVED = 64 << 30
"""Bytes of address space for an expandable segment. torch reserves more than its GPU has memory."""
MAPPED_PARTS = 8
RELEASE = 0
"""Sent to the child instead of a step's number, to make it release the shared part."""


class AllocationProperties(ctypes.Structure):
    _fields_ = (
        ("type", c_int),
        ("handle_types", c_int),
        ("location_type", c_int),
        ("location_id", c_int),
        ("win32", c_void_p),
        ("flags", c_uint64),
    )


def reserve(gpu: Gpu, size: int) -> int:
    start = c_uint64()
    call(gpu.driver, "cuMemAddressReserve", byref(start), c_size_t(size), c_size_t(0), c_uint64(0), NO_FLAGS)
    return start.value


def create(gpu: Gpu, size: int = PART) -> c_uint64:
    """Return the handle of a new part. It can be exported, as torch's can."""
    handle = c_uint64()
    properties = AllocationProperties(PINNED, POSIX_FILE_DESCRIPTOR, ON_DEVICE, gpu.device)
    call(gpu.driver, "cuMemCreate", byref(handle), c_size_t(size), byref(properties), NO_FLAGS)
    return handle


def export(gpu: Gpu, handle: c_uint64) -> int:
    """Return a new descriptor of a part."""
    exported_fd = c_int()
    call(
        gpu.driver,
        "cuMemExportToShareableHandle",
        byref(exported_fd),
        handle,
        POSIX_FILE_DESCRIPTOR,
        NO_FLAGS,
    )
    return exported_fd.value


def import_handle(gpu: Gpu, exported_fd: int) -> c_uint64:
    handle = c_uint64()
    call(
        gpu.driver,
        "cuMemImportFromShareableHandle",
        byref(handle),
        c_void_p(exported_fd),
        POSIX_FILE_DESCRIPTOR,
    )
    return handle


def content(step: int) -> bytes:
    return step.to_bytes(8) * (PART // 8)


class MappedPart:
    def __init__(self, gpu: Gpu, address: int, handle: c_uint64, size: int = PART) -> None:
        self.address = c_void_p(address)
        self.end = c_void_p(address + size - PART)
        """The address of its last `PART` bytes."""
        self._size = c_size_t(size)
        self._driver = gpu.driver
        self._handle = handle
        call(gpu.driver, "cuMemMap", self.address, self._size, c_size_t(0), handle, NO_FLAGS)
        self.open_to(gpu)

    def open_to(self, gpu: Gpu) -> None:
        access = (c_int * 3)(ON_DEVICE, gpu.device, READ_WRITE)
        call(self._driver, "cuMemSetAccess", self.address, self._size, access, c_size_t(1))

    def release(self) -> None:
        call(self._driver, "cuMemUnmap", self.address, self._size)
        call(self._driver, "cuMemRelease", self._handle)


class ExpandableSegment:
    """Grows and shrinks at each step, so addresses and handles from before a take are used after it."""

    def __init__(self, gpu: Gpu) -> None:
        self._gpu = gpu
        self._start = reserve(gpu, RESERVED)
        self._parts: deque[MappedPart] = deque()

    def step(self, step: int) -> None:
        part = MappedPart(self._gpu, self._start + step * PART % RESERVED, create(self._gpu))
        self._gpu.write(part.address, content(step))
        self._parts.append(part)
        if len(self._parts) > MAPPED_PARTS:
            oldest = self._parts.popleft()
            is_intact = self._gpu.holds(oldest.address, content(step - MAPPED_PARTS))
            expect(is_intact, f"wrong mapped memory at step {step}")
            oldest.release()


class PeerMemory:
    """Memory that a second GPU of this process reads, both by a mapping's rights and by peer access."""

    def __init__(self, gpu: Gpu) -> None:
        self._gpu = gpu
        self._part = MappedPart(gpu, reserve(gpu, PART), create(gpu))
        self._plain = gpu.allocate(PART)
        self._peer = Gpu(1)
        self._part.open_to(self._peer)
        call(gpu.driver, "cuCtxEnablePeerAccess", gpu.context, 0)
        gpu.make_current()

    def step(self, step: int) -> None:
        for address in (self._part.address, self._plain):
            self._gpu.write(address, content(step))
            call(self._gpu.driver, "cuCtxSynchronize")
            self._peer.make_current()
            expect(self._peer.holds(address, content(step)), f"the peer reads wrong memory at step {step}")
            self._gpu.make_current()


class SharedSegment:
    """A part that a child has imported, as Transformer Engine's ranks import each other's.

    :param release: once this file exists, both processes give the part up. The file is then removed.
    """

    def __init__(self, gpu: Gpu, release: Path) -> None:
        self._gpu = gpu
        self._release_trigger = release
        self._released = False
        handle = create(gpu)
        self._part = MappedPart(gpu, reserve(gpu, PART), handle)
        self._child, child_end = socket.socketpair()
        with child_end:
            command = [sys.executable, "-I", "-B", __file__, str(child_end.fileno())]
            self._process = subprocess.Popen(command, pass_fds=[child_end.fileno()])
        exported_fd = export(gpu, handle)
        socket.send_fds(self._child, [b"."], [exported_fd])
        os.close(exported_fd)

    def step(self, step: int) -> None:
        if self._released:
            return
        if self._release_trigger.exists():
            self._send_step(RELEASE)
            self._part.release()
            self._released = True
            self._release_trigger.unlink()
            return
        self._gpu.write(self._part.address, content(step))
        call(self._gpu.driver, "cuCtxSynchronize")
        self._send_step(step)

    def _send_step(self, step: int) -> None:
        self._child.sendall(step.to_bytes(8))
        expect(self._child.recv(1) == b".", "the process that has imported the memory has ended")


def import_from(parent: socket.socket) -> None:
    """Be the child: import the parent's part, and check its content at each step.

    The child stays a CUDA process after the release, so that a take has to accept a former importer.
    """
    gpu = Gpu(0)
    _, descriptors, _, _ = socket.recv_fds(parent, 1, 1)
    (exported_fd,) = descriptors
    handle = import_handle(gpu, exported_fd)
    os.close(exported_fd)
    part = MappedPart(gpu, reserve(gpu, PART), handle)
    while message := parent.recv(8, socket.MSG_WAITALL):
        step = int.from_bytes(message)
        if step == RELEASE:
            part.release()
        else:
            expect(gpu.holds(part.address, content(step)), f"the imported memory is wrong at step {step}")
        parent.sendall(b".")


if __name__ == "__main__":
    import_from(socket.socket(fileno=int(sys.argv[1])))
