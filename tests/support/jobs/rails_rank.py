"""A rank of `gpu-check`'s job without torch: a sum and an all-to-all in each step. Prints `RANK STEP right`.

    rails_rank.py [frees]

frees    gives a segment to the NIC, and frees it once a take has closed that NIC
"""

from __future__ import annotations

import ctypes
import itertools
import os
import sys
import threading
import time
from contextlib import suppress
from ctypes import byref, c_size_t, c_void_p
from pathlib import Path

from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_calls import RANK, Gpu, call
from cw_snapshot.coordinator.admin.gpu_check.programs.gpu_job import NCCL_INT64, SumCommunicator

LOCAL_RANK = int(os.environ["LOCAL_RANK"])
SEGMENT = 8 << 20
RELAXED = 2


def dmabufs() -> int:
    count = 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            count += "dmabuf" in str(link.readlink())
    return count


def register_segment(gpu: Gpu, peers: SumCommunicator) -> None:
    """NCCL gives registered memory to the NIC in a large call of ranks on different nodes. The stand-in's
    kernel can't run such a call, so it is only captured.
    """
    nccl = ctypes.CDLL(None)
    rail, registration, stream, graph = (c_void_p() for _ in range(4))
    segment = gpu.allocate(SEGMENT)
    call(nccl, "ncclCommSplit", peers._handle, LOCAL_RANK, RANK, byref(rail), None)
    call(nccl, "ncclCommRegister", rail, segment, c_size_t(SEGMENT), byref(registration))
    before = dmabufs()
    call(gpu.driver, "cudaStreamCreate", byref(stream))
    call(gpu.driver, "cudaStreamBeginCapture", stream, RELAXED)
    gathered = c_void_p(segment.value + SEGMENT // 2)
    call(nccl, "ncclAllGather", segment, gathered, c_size_t(SEGMENT // 64), NCCL_INT64, rail, stream)
    call(gpu.driver, "cudaStreamEndCapture", stream, byref(graph))
    call(gpu.driver, "cudaGraphDestroy", graph)
    assert dmabufs() > before

    def free_in_take() -> None:
        call(gpu.driver, "cudaSetDevice", LOCAL_RANK)
        while dmabufs():
            time.sleep(0.05)
        call(nccl, "ncclCommDeregister", rail, registration)
        call(gpu.driver, "cudaFree", segment)
        os.write(1, f"freed by {RANK}\n".encode())

    threading.Thread(target=free_in_take).start()


def main() -> None:
    gpu = Gpu(LOCAL_RANK)
    peers = SumCommunicator(gpu, "libnccl.so.2")
    if "frees" in sys.argv:
        register_segment(gpu, peers)
    for step in itertools.count(1):
        peers.add_up(step)
        peers.exchange(step)
        os.write(1, f"{RANK} {step} right\n".encode())
        time.sleep(0.2)


main()
