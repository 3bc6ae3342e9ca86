"""A job that needs only the driver, and NCCL if asked. It checks its own results.

    gpu_job.py --mib N [--nccl LIBRARY] [--spread]    prints `RANK STEP right` after each step, or fails
    gpu_job.py --mib N --workers N                    the same with forked workers that read pinned memory
    gpu_job.py --mib N --graph                        the same with a graph; --help has more such options
    gpu_job.py --mib N --nccl LIBRARY --spread --rate sums of N MiB; rank 0 also prints how fast they are
    gpu_job.py --mib N --nccl LIBRARY --lose-peer     first rank 1 leaves a sum, and rank 0 awaits the error
    gpu_job.py --mib N --copies                       prints the GB/s of plain copies, as JSON

Signatures and constants are those of cuda.h and nccl.h.
"""

from __future__ import annotations

import argparse
import ctypes
import itertools
import json
import os
import random
import socket
import time
import zlib
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from ctypes import byref, c_int, c_size_t, c_uint64, c_void_p
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_calls import PART, RANK, WORLD, Gpu, call, expect
from cw_snapshot.coordinator.admin.gpu_check.programs.cuda_graph import CAPTURE_GLOBAL, CountingGraph
from cw_snapshot.coordinator.admin.gpu_check.programs.import_states import ORDERS, ExportingProcess
from cw_snapshot.coordinator.admin.gpu_check.programs.mapped_memory import (
    ExpandableSegment,
    PeerMemory,
    SharedSegment,
)
from cw_snapshot.coordinator.admin.gpu_check.programs.nvml_users import OwnMonitors, SmiLoop

ALLOCATIONS_MIB = (2, 20, 2, 20, 64, 256, 1024)
"""torch's allocator takes 2 MiB for small tensors and 20 MiB for medium ones. Large ones get their own."""
SWEEP = 16
"""All memory is compared once in so many steps."""
NAP_SECONDS = 0.02
NUMBERS = 1 << 14
TIMED_SUMS = 4
STREAM_NON_BLOCKING = 1
NCCL_INT64 = 4
NCCL_SUM = 0
NCCL_SYSTEM_ERROR = 2
NCCL_REMOTE_ERROR = 6


class UniqueId(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_ubyte * 128),)


def copies(gpu: Gpu, size: int) -> dict[str, float]:
    """Return the GB/s of copies between the host and the GPU, in both directions.

    Pinned memory shows what the bus can do, and pageable memory what a plain program gets.
    """

    def rate(function: str, target: object, source: object) -> float:
        started_at = time.perf_counter()
        call(gpu.driver, function, target, source, c_size_t(size))
        call(gpu.driver, "cuCtxSynchronize")
        return round(size / (time.perf_counter() - started_at) / 1e9, 2)

    gpu_buffer = gpu.allocate(size)
    copy_rates = {}
    host_buffers = {
        "pinned": gpu.allocate(size, "cuMemAllocHost_v2"),
        "pageable": ctypes.create_string_buffer(size),
    }
    for kind, host_buffer in host_buffers.items():
        copy_rates[f"{kind}_to_host_gb_s"] = max(
            rate("cuMemcpyDtoH_v2", host_buffer, gpu_buffer) for _ in range(3)
        )
        copy_rates[f"{kind}_to_gpu_gb_s"] = max(
            rate("cuMemcpyHtoD_v2", gpu_buffer, host_buffer) for _ in range(3)
        )
    return copy_rates


class SumCommunicator:
    """An NCCL communicator of all ranks, with a buffer of `count` 64-bit integers on the GPU to sum."""

    def __init__(self, gpu: Gpu, library: str, count: int = NUMBERS) -> None:
        ctypes.CDLL(library, ctypes.RTLD_GLOBAL)
        self._nccl = ctypes.CDLL(None)  # as in a linked program, what is preloaded comes first
        self._gpu = gpu
        self._count = count
        self._numbers = gpu.allocate(8 * count)
        self._handle = c_void_p()
        call(self._nccl, "ncclCommInitRank", byref(self._handle), WORLD, self._shared_id(), RANK)

    def _shared_id(self) -> UniqueId:
        """Return the communicator's id. Rank 0 makes it, and the other ranks fetch it from there over TCP."""
        master_host = os.environ["MASTER_ADDR"]
        master = (master_host, int(os.environ["MASTER_PORT"]))
        unique_id = UniqueId()
        while RANK != 0:  # retry until rank 0 listens
            with suppress(ConnectionRefusedError), socket.create_connection(master) as peer:
                return UniqueId.from_buffer_copy(peer.recv(ctypes.sizeof(unique_id), socket.MSG_WAITALL))
            time.sleep(0.1)

        call(self._nccl, "ncclGetUniqueId", byref(unique_id))
        family = socket.AF_INET6 if ":" in master_host else socket.AF_INET
        with socket.create_server(master, family=family) as server:
            for _ in range(WORLD - 1):
                with server.accept()[0] as peer:
                    peer.sendall(bytes(unique_id))
        return unique_id

    def add_up(self, step: int, launch: Callable[[], None] | None = None) -> None:
        """Run an all-reduce, and check its result. The sum is wrong if any rank is at another step.

        :param launch: what :meth:`capture` has returned, to sum with that graph.
        """
        self._gpu.write(self._numbers, bytes(array("q", [step * (RANK + 1)])) * self._count)
        if launch:
            launch()
        else:
            self._sum(self._count)
        expected = bytes(array("q", [step * WORLD * (WORLD + 1) // 2])) * self._count
        expect(self._gpu.holds(self._numbers, expected), f"wrong sum at step {step}")

    def exchange(self, step: int) -> None:
        """Send a number to each rank. Unlike a sum, that may go through a neighbour's NIC (PXN)."""
        start = self._numbers.value or 0
        self._gpu.write(self._numbers, bytes(array("q", [step * (RANK + 1)])))
        call(self._nccl, "ncclGroupStart")
        # The buffer's first number is sent. The peers' numbers are received behind it.
        for peer in range(WORLD):
            for function, index in (("ncclSend", 0), ("ncclRecv", 1 + peer)):
                address = c_void_p(start + 8 * index)
                call(self._nccl, function, address, c_size_t(1), NCCL_INT64, peer, self._handle, None)
        call(self._nccl, "ncclGroupEnd")
        expected = bytes(array("q", [step * (peer + 1) for peer in range(WORLD)]))
        expect(self._gpu.holds(c_void_p(start + 8), expected), f"wrong all-to-all at step {step}")

    def capture(self) -> Callable[[], None]:
        """Capture a sum in a CUDA graph, and return the function that launches that."""
        driver = self._gpu.driver
        stream = c_void_p()
        graph = c_void_p()
        executable = c_void_p()
        self.add_up(0)  # NCCL may connect the ranks in its first call
        call(driver, "cuStreamCreate", byref(stream), STREAM_NON_BLOCKING)
        call(driver, "cuStreamBeginCapture_v2", stream, CAPTURE_GLOBAL)
        self._sum(self._count, stream)
        call(driver, "cuStreamEndCapture", stream, byref(graph))
        call(driver, "cuGraphInstantiateWithFlags", byref(executable), graph, c_uint64(0))

        def launch() -> None:
            call(driver, "cuCtxSynchronize")  # this stream does not wait for the copy of the numbers
            call(driver, "cuGraphLaunch", executable, stream)

        return launch

    def _sum(self, count: int, stream: c_void_p | None = None) -> None:
        buffer = self._numbers
        call(
            self._nccl,
            "ncclAllReduce",
            buffer,
            buffer,
            c_size_t(count),
            NCCL_INT64,
            NCCL_SUM,
            self._handle,
            stream,
        )

    def lose_peer(self) -> None:
        """Let rank 1 leave a sum, and check that rank 0 gets NCCL's error only after the wait for a rescue.

        Rank 1 closes its connections by an abort. If it died, the launcher would end rank 0 too.
        """
        rescue_seconds = int(os.environ["CWSNAP_SAME_STEP_WAIT_S"])
        self.add_up(1)
        if RANK:
            time.sleep(0.5)  # rank 0 may still be receiving the first sum
        else:
            started_at = time.monotonic()
            buffer = self._numbers
            count = c_size_t(1)
            error = c_int(
                self._nccl.ncclAllReduce(buffer, buffer, count, NCCL_INT64, NCCL_SUM, self._handle, None)
            )
            while not error.value:
                time.sleep(NAP_SECONDS)
                call(self._nccl, "ncclCommGetAsyncError", self._handle, byref(error))
            seconds = time.monotonic() - started_at
            message = f"error {error.value} came after {seconds:.1f} s"
            expect(error.value in (NCCL_SYSTEM_ERROR, NCCL_REMOTE_ERROR), message)
            expect(seconds >= rescue_seconds, f"{message}, which is too early")
            print(message, flush=True)
        aborted_at = time.monotonic()
        call(self._nccl, "ncclCommAbort", self._handle)
        if RANK:
            has_waited = time.monotonic() - aborted_at >= rescue_seconds
            expect(not has_waited, "its abort has waited for a rescue; only the surviving rank should")

    def seconds(self, count: int) -> float:
        """Return the mean seconds of a sum of `count` numbers."""
        # A short sum first lets the ranks begin together.
        self._sum(1)
        call(self._gpu.driver, "cuCtxSynchronize")
        started_at = time.perf_counter()
        for _ in range(TIMED_SUMS):
            self._sum(count)
        call(self._gpu.driver, "cuCtxSynchronize")
        return (time.perf_counter() - started_at) / TIMED_SUMS


def rates(gpu: Gpu, size: int, library: str) -> None:
    """Keep printing an all-reduce's bus bandwidth, as nccl-tests defines it, and the smallest sum's time."""
    communicator = SumCommunicator(gpu, library, size // 8)
    for step in itertools.count(1):
        communicator.add_up(step)
        bus_bandwidth = 2 * (WORLD - 1) / WORLD * size / communicator.seconds(size // 8)
        small_sum_seconds = communicator.seconds(1)
        rate = "" if RANK else f"rate: {bus_bandwidth / 1e9:.4g} GB/s, {small_sum_seconds * 1e6:.1f} us\n"
        os.write(1, f"{rate}{RANK} {step} right\n".encode())


class Workers:
    """Children that are forked after CUDA has started, as a data loader's, and read pinned memory."""

    def __init__(self, gpu: Gpu, count: int) -> None:
        self._pinned = gpu.allocate(PART, "cuMemAllocHost_v2")
        self._children = [self._fork() for _ in range(count)]

    def _fork(self) -> socket.socket:
        parent_end, child_end = socket.socketpair()
        started_at = time.perf_counter()
        if not os.fork():
            parent_end.close()
            print(f"a worker started in {time.perf_counter() - started_at:.3f} s", flush=True)
            while child_end.recv(1):
                child_end.sendall(zlib.crc32(ctypes.string_at(self._pinned, PART)).to_bytes(4))
            os._exit(0)
        child_end.close()
        return parent_end

    def read(self, step: int) -> None:
        """Write to the pinned memory, and check that each worker sees it, so that it is still shared."""
        content = step.to_bytes(8) * (PART // 8)
        ctypes.memmove(self._pinned, content, PART)
        for child in self._children:
            child.sendall(b"?")
            checksum_matches = child.recv(4, socket.MSG_WAITALL) == zlib.crc32(content).to_bytes(4)
            expect(checksum_matches, f"a worker has died, or read wrong pinned memory, at step {step}")


def allocation_sizes(total: int) -> list[int]:
    """Divide so many bytes, rounded down to whole parts, into allocations like a training's."""
    remaining = total // PART * PART
    sizes: list[int] = []
    while remaining:
        sizes.append(min(remaining, ALLOCATIONS_MIB[len(sizes) % len(ALLOCATIONS_MIB)] << 20))
        remaining -= sizes[-1]
    return sizes


class CheckedMemory:
    """GPU memory in which no two parts are alike, so that neither the driver nor a repository saves work."""

    def __init__(self, gpu: Gpu, total: int) -> None:
        self._gpu = gpu
        self._checksums: list[tuple[c_void_p, int]] = []
        noise = os.urandom(PART)
        table = bytearray(range(256))
        for size in allocation_sizes(total):
            start = gpu.allocate(size)
            for offset in range(0, size, PART):
                # Another mapping of the noise's bytes is several times as fast as new noise.
                random.shuffle(table)
                content = noise.translate(table)
                address = c_void_p((start.value or 0) + offset)
                gpu.write(address, content)
                self._checksums.append((address, zlib.crc32(content)))

    def compare(self, step: int) -> None:
        for address, checksum in self._checksums[step % SWEEP :: SWEEP]:
            expect(zlib.crc32(self._gpu.read(address, PART)) == checksum, f"wrong GPU memory at step {step}")


def train(gpu: Gpu, size: int, works: Sequence[Callable[[int], None]]) -> None:
    """Run steps for ever, and check a share of the GPU memory in each.

    :param works: functions that are called with the number of each step, and check their own results.
    """
    memory = CheckedMemory(gpu, size)
    counter = gpu.allocate(8)
    for step in itertools.count(1):
        gpu.write(counter, step.to_bytes(8))
        time.sleep(NAP_SECONDS)
        memory.compare(step)
        for work in works:
            work(step)
        expect(gpu.holds(counter, step.to_bytes(8)), f"wrong GPU memory at step {step}")
        os.write(1, f"{RANK} {step} right\n".encode())


def chosen_works(gpu: Gpu, options: argparse.Namespace) -> list[Callable[[int], None]]:
    works: list[Callable[[int], None]] = []
    if options.nccl:
        communicator = SumCommunicator(gpu, options.nccl)
        works.append(communicator.add_up)
        if options.spread:
            works.append(communicator.exchange)
        if options.nccl_graph:
            works.append(partial(communicator.add_up, launch=communicator.capture()))
    if options.workers:  # after NCCL, so that they inherit its files too
        works.append(Workers(gpu, options.workers).read)
    if options.graph:
        works.append(CountingGraph(gpu).step)
    if options.expandable:
        works.append(ExpandableSegment(gpu).step)
    if options.share_until:
        works.append(SharedSegment(gpu, options.share_until).step)
    if options.import_state:
        works.append(
            ExportingProcess(gpu, options.import_state, options.map_at, options.import_mib << 20).step
        )
    if options.peer:
        works.append(PeerMemory(gpu).step)
    if options.monitor:
        works.append(OwnMonitors().step)
    if options.smi:
        works.append(SmiLoop().step)
    return works


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--mib", type=int, required=True)
    parser.add_argument("--nccl")
    parser.add_argument("--spread", action="store_true", help="each rank has its own GPU")
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--graph", action="store_true", help="launch a CUDA graph at each step")
    parser.add_argument("--nccl-graph", action="store_true", help="also sum with a CUDA graph at each step")
    parser.add_argument("--import-state", choices=ORDERS, help="leave memory of a child in this state")
    parser.add_argument("--import-mib", type=int, default=PART >> 20, help="the size of that memory")
    parser.add_argument("--map-at", type=Path, help="the child maps that memory once this file exists")
    parser.add_argument("--expandable", action="store_true", help="map and unmap memory at each step")
    parser.add_argument("--share-until", type=Path, help="share memory with a child until this file exists")
    parser.add_argument("--peer", action="store_true", help="let a second GPU read memory of the first")
    parser.add_argument("--monitor", action="store_true", help="have a child and a thread that poll NVML")
    parser.add_argument("--smi", action="store_true", help="have `nvidia-smi -l` as a child")
    parser.add_argument("--copies", action="store_true")
    parser.add_argument("--rate", action="store_true")
    parser.add_argument("--lose-peer", action="store_true")
    options = parser.parse_args()

    if not options.spread:
        # NCCL refuses two ranks on one GPU unless they seem to be on different hosts (src/init.cc).
        os.environ.update(NCCL_HOSTID=f"rank-{RANK}", NCCL_MAX_CTAS="2")
        os.environ.update(NCCL_NET="Socket", NCCL_SOCKET_IFNAME="lo")
    if options.rate:  # nodes must reach each other through their NICs, even if NVLink joins them
        os.environ.update(NCCL_HOSTID=f"node-{os.environ['NODE_RANK']}", NCCL_MNNVL_ENABLE="0")
    gpu = Gpu(int(os.environ["LOCAL_RANK"]) if options.spread else 0)
    if options.copies:
        print(json.dumps(copies(gpu, options.mib << 20)))
    elif options.rate:
        rates(gpu, options.mib << 20, options.nccl)
    elif options.lose_peer:
        SumCommunicator(gpu, options.nccl).lose_peer()
        train(gpu, options.mib << 20, [])
    else:
        train(gpu, options.mib << 20, chosen_works(gpu, options))


if __name__ == "__main__":
    main()
