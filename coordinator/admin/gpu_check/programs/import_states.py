"""GPU memory that two processes share, left in one of the states that a checkpoint may meet.

    import_states.py FD BYTES    the importing process, on a unix socket

The exporting process starts the importer, and sends it orders of one letter. The importer answers each with a
dot. Signatures are those of cuda.h.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from ctypes import c_uint64
from pathlib import Path

from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_calls import Gpu, call, expect
from cw_snapshot.coordinator.admin.gpu_check.programs.mapped_memory import (
    MappedPart,
    content,
    create,
    export,
    import_handle,
    reserve,
)

IMPORT = b"i"
MAP = b"m"
RELEASE = b"r"
COMPARE = b"c"
DROP = b"d"
"""The importer closes an exported descriptor without importing it."""
ORDERS = {
    "exported": ((DROP,), (IMPORT, MAP)),
    "released": ((IMPORT, MAP, RELEASE), (IMPORT, MAP)),
    "held": ((IMPORT,), (MAP,)),
    "mapped": ((IMPORT, MAP), ()),
}
"""For each state, the orders to the importer that lead to it, and those that lead on to a mapped import."""
MESSAGE_BYTES = 9
"""An order, and the number of the step."""


class ExportingProcess:
    """The exporting process.

    :param trigger: once this file exists, the importer maps the memory, and compares it at each step. The
        file is then removed.
    :param size: of the allocation, in bytes. Only its end is written and compared.
    """

    def __init__(self, gpu: Gpu, state: str, trigger: Path, size: int) -> None:
        self._gpu = gpu
        self._trigger = trigger
        self._handle = create(gpu, size)
        self._part = MappedPart(gpu, reserve(gpu, size), self._handle, size)
        self._child, child_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with child_end:
            command = [sys.executable, "-I", "-B", __file__, str(child_end.fileno()), str(size)]
            self._process = subprocess.Popen(command, pass_fds=[child_end.fileno()])
        initial_orders, self._pending_orders = ORDERS[state]
        for order in initial_orders:
            self._send_order(order)

    def step(self, step: int) -> None:
        self._gpu.write(self._part.end, content(step))
        call(self._gpu.driver, "cuCtxSynchronize")
        if self._trigger.exists():
            for order in self._pending_orders:
                self._send_order(order)
            self._pending_orders = ()
            self._trigger.unlink()
        if not self._pending_orders:
            self._send_order(COMPARE, step)

    def _send_order(self, order: bytes, step: int = 0) -> None:
        exported = [export(self._gpu, self._handle)] if order in (IMPORT, DROP) else []
        socket.send_fds(self._child, [order + step.to_bytes(8)], exported)
        for descriptor in exported:
            os.close(descriptor)
        expect(self._child.recv(1) == b".", "the process that imports the memory has ended")


def obey(parent: socket.socket, size: int) -> None:
    """Be the importer: carry out the parent's orders until it closes the socket.

    Each import is mapped at the same address, as after a take that keeps communicators.
    """
    gpu = Gpu(0)
    address = reserve(gpu, size)
    handle = c_uint64()
    parts: list[MappedPart] = []
    while True:
        message, descriptors, _, _ = socket.recv_fds(parent, MESSAGE_BYTES, 1)
        if not message:
            return
        order = message[:1]
        if order == IMPORT:
            handle = import_handle(gpu, descriptors[0])
        elif order == MAP:
            parts.append(MappedPart(gpu, address, handle, size))
        elif order == RELEASE:
            parts.pop().release()
        elif order == COMPARE:
            step = int.from_bytes(message[1:])
            expect(gpu.holds(parts[0].end, content(step)), f"the imported memory is wrong at step {step}")
        for descriptor in descriptors:
            os.close(descriptor)
        parent.sendall(b".")


if __name__ == "__main__":
    obey(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]))
