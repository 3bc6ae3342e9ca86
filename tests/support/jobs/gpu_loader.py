"""A job on the stand-in for CUDA whose forked workers read pinned memory. It prints `STEP right` or fails.

    gpu_loader.py EPOCH_STEPS    after so many steps, new workers are forked

In each step the parent rewrites the pinned memory, so a worker with a mere copy of it would answer wrongly.
"""

import ctypes
import itertools
import mmap
import os
import sys
import time
import zlib
from multiprocessing import get_context

DRIVERS_MEMORY = (0x200000000000 - (16 << 20), 2 << 20)

cuda = ctypes.CDLL("libcuda.so.1")
cuda.fake_cuda_call()
pinned = mmap.mmap(-1, 1 << 20)
drivers = zlib.crc32(ctypes.string_at(*DRIVERS_MEMORY))


def work(parent):
    while parent.recv():
        parent.send((zlib.crc32(pinned), zlib.crc32(ctypes.string_at(*DRIVERS_MEMORY))))


steps, forking = itertools.count(1), get_context("fork")
while True:
    pipes = [forking.Pipe() for _ in range(2)]
    workers = [forking.Process(target=work, args=(theirs,)) for _, theirs in pipes]
    for worker, (_, theirs) in zip(workers, pipes, strict=True):
        worker.start()
        theirs.close()
    for step in itertools.islice(steps, int(sys.argv[1])):
        cuda.fake_cuda_call()
        pinned[:] = step.to_bytes(8) * (len(pinned) // 8)
        for ours, _ in pipes:
            ours.send(True)
            assert ours.recv() == (zlib.crc32(pinned), drivers)
        os.write(1, f"{step} right\n".encode())
        time.sleep(0.05)
    for worker, (ours, _) in zip(workers, pipes, strict=True):
        ours.send(False)
        worker.join()
        assert not worker.exitcode
