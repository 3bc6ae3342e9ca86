"""What GPU memory costs the host on both paths, with the stand-in for the driver. The speed of the copies
themselves needs a real GPU: see `cw-snapshot gpu-check`.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

from benchmarks.scale.costs import Cost, measured
from cw_snapshot.snapshot.gpu import arenas, cuda
from cw_snapshot.snapshot.kernel import procfs
from tests.support import fake_gpu

_LIMIT = timedelta(seconds=60)


def _allocation(size: int) -> Cost:
    arena = arenas.create(0, fake_gpu.GPU, size)
    with measured("allocate a GPU's arena, before the pause", "GB", size / 1e9) as cost:
        assert not cuda.allocate([arena], _LIMIT)
    cost.memory = os.fstat(arena.fd).st_blocks * 512
    arenas.close([arena])
    return cost


def _to_fork(program: Path, size: int, *, with_arena: bool) -> Cost:
    """Its memory is what the checkpoint adds to the job's private memory, which the pause has to fork."""
    with subprocess.Popen([program, os.devnull, str(size >> 10), "1000000"], stdout=subprocess.PIPE) as job:
        assert job.stdout and job.stdout.readline()
        own = [arenas.create(job.pid, fake_gpu.GPU, size)] if with_arena else []
        gpu = cuda.CudaBackend([job.pid], Path(os.devnull), arenas=own)
        try:
            before = procfs.status_bytes(procfs.status(job.pid), "RssAnon")
            for step in (gpu.prepare, gpu.pin, gpu.lock, gpu.checkpoint):
                step(_LIMIT)
            grown = procfs.status_bytes(procfs.status(job.pid), "RssAnon") - before
        finally:
            job.kill()
            gpu.end()
            arenas.close(own)
    path = "custom storage" if with_arena else "the driver's copy"
    return Cost(f"GPU memory that the pause forks, with {path}", "GB", size / 1e9, memory=grown)


def measure(quick: bool) -> list[Cost]:
    sizes = [mib << 20 for mib in ((10, 100) if quick else (80, 800))]
    with tempfile.TemporaryDirectory() as folder:
        fakes = fake_gpu.build(Path(folder))
        with patch.dict(os.environ, CW_SNAPSHOT_LIBCUDA=str(fakes["driver"]), FAKE_CUDA_VERSION="13040"):
            costs = [_allocation(size) for size in sizes]
            return costs + [_to_fork(fakes["job"], s, with_arena=one) for one in (False, True) for s in sizes]
