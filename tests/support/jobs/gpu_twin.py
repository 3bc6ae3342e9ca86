"""One of four ranks on the real NCCL, two on each node, to be compared with its twin: gpu_twin.py RANK

It works in its folder. Each step sums over one of three communicators, as a training leaves most groups idle,
and appends a line of JSON to `steps.RANK`. `signals.RANK` gets a byte for each signal, and `nccl.RANK` NCCL's
log. All ranks leave after the step in which one had SIGTERM, or saw the file `end`.
"""

import ctypes
import itertools
import json
import os
import signal
import sys
import time
from ctypes import byref, c_size_t, c_uint64, c_void_p
from pathlib import Path

RANKS, GPUS_OF_A_NODE = 4, 2
IDLE_GROUPS = 2
NCCL_UINT64, NCCL_SUM = 5, 0
NCCL_GPU_MEMORY_TOTAL = 3
"""Of ncclCommMemStat_t."""
SIGNALS = "HUP INT USR1 USR2 PIPE ALRM TERM CHLD CONT TSTP URG XCPU WINCH IO"


class UniqueId(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_ubyte * 128),)


def call(function, *arguments):
    error = function(*arguments)
    if error:
        sys.exit(f"{function.__name__} returned {error}")


def meet():
    """Return a communicator of all ranks."""
    unique_id, path = UniqueId(), Path("unique-id")
    if rank == 0:
        call(nccl.ncclGetUniqueId, byref(unique_id))
        path.with_suffix(".new").write_bytes(bytes(unique_id))
        path.with_suffix(".new").rename(path)
    while not path.exists():
        time.sleep(0.05)
    communicator = c_void_p()
    call(
        nccl.ncclCommInitRank, byref(communicator), RANKS, UniqueId.from_buffer_copy(path.read_bytes()), rank
    )
    path.unlink(missing_ok=True)  # a new start needs a new one
    return communicator


def gpu_bytes(communicator):
    count = c_uint64()
    call(nccl.ncclCommMemStats, communicator, NCCL_GPU_MEMORY_TOTAL, byref(count))
    return count.value


def signal_masks():
    lines = Path("/proc/self/status").read_text().splitlines()
    return [line for line in lines if line.startswith(("SigBlk", "SigIgn", "SigCgt"))]


rank = int(sys.argv[1])
received = set()
for name in SIGNALS.split():
    signal.signal(signal.Signals[f"SIG{name}"], lambda number, _: received.add(number))
# Python's own handler writes there, also while the main thread waits in NCCL.
signal.set_wakeup_fd(
    os.open(f"signals.{rank}", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK, 0o644)
)
os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_FILE=f"nccl.{rank}")

cuda = ctypes.CDLL("libcuda.so.1")
ctypes.CDLL("libnccl.so.2", ctypes.RTLD_GLOBAL)
nccl = ctypes.CDLL(None)  # as in a linked program, what is preloaded comes first
stream, memory = c_void_p(), c_void_p()
call(cuda.cudaSetDevice, rank % GPUS_OF_A_NODE)
call(cuda.cudaStreamCreate, byref(stream))
call(cuda.cudaMalloc, byref(memory), c_size_t(16))
numbers = (c_uint64 * 2).from_address(memory.value)  # the stand-in's GPU memory is the host's
world = meet()
groups = [world, *(c_void_p() for _ in range(IDLE_GROUPS))]
for group in groups[1:]:
    call(nccl.ncclCommSplit, world, 0, rank, byref(group), None)

start = os.urandom(3).hex()
for step in itertools.count():
    numbers[:] = step, signal.SIGTERM in received or Path("end").exists()
    call(nccl.ncclAllReduce, memory, memory, c_size_t(2), NCCL_UINT64, NCCL_SUM, world, stream)
    call(cuda.cudaStreamSynchronize, stream)
    assert numbers[0] == RANKS * step
    facts = {"start": start, "step": step, "gpu_bytes": sum(map(gpu_bytes, groups)), "masks": signal_masks()}
    with Path(f"steps.{rank}").open("a") as steps:
        steps.write(f"{json.dumps(facts)}\n")
    if numbers[1]:
        break
    time.sleep(0.1)
# Others may still be receiving. In a pod the second rank is the first one's child, so it must end last.
time.sleep(0.5 + 2 * (rank % GPUS_OF_A_NODE))
os._exit(0)
