"""What GPU memory costs the host on both paths, with the stand-in for the driver. The speed of the copies
themselves needs a real GPU: see `cw-snapshot gpu-check`.
"""

from __future__ import annotations

import mmap
import os
import subprocess
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

from benchmarks.report import Row, against
from benchmarks.scale.costs import Cost, measured
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.gpu import arenas, cuda
from cw_snapshot.snapshot.kernel import procfs, tree
from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake
from tests.support import fake_gpu

_LIMIT = timedelta(seconds=60)


def _allocation(size: int) -> Cost:
    arena = arenas.create(cuda.FIRST_FUTURE_PID, fake_gpu.GPU, size)
    with measured("allocate a GPU's arena, before the pause", "GB", size / 1e9) as cost:
        session = cuda.CudaBackend.for_later(1, Path(os.devnull), [arena])
        session.pin(_LIMIT)
        session.end()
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


def _own_pause(program: Path, device: Path, size: int) -> float:
    """Return the seconds of a take's pause that are not spent in the driver's calls."""
    command = [str(program), str(device), str(size >> 10), "100000000"]
    null = subprocess.DEVNULL
    with subprocess.Popen(
        command, stdin=null, stdout=subprocess.PIPE, stderr=null, start_new_session=True
    ) as job:
        try:
            assert job.stdout and job.stdout.readline()
            limits = deadlines.take_limits(deadlines.DeadlineInputs(1, size), _LIMIT, stop=False)
            take = GpuTreeTake(
                tree.find(job.pid), criu=find_criu(), name=f"gpu-pause-{job.pid}", limits=limits
            )
            try:
                take.prepare()
                driver = take._driver
                assert isinstance(driver, cuda.CudaBackend)
                driver.seconds.clear()
                for phase in (
                    take.lock,
                    take.hold,
                    take.open,
                    take.stop,
                    take.skeleton,
                    take.shadow,
                    take.go,
                ):
                    phase()
                return take.times.went - sum(driver.seconds.values())
            finally:
                take.abort()
        finally:
            job.kill()


def _fork_alone(size: int) -> float:
    """Return the seconds that fork(2) takes with so much more memory, mapped like the stand-in's copy."""
    with mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_POPULATE):
        reader, writer = os.pipe()
        begun = time.monotonic()
        if not (child := os.fork()):
            os.close(writer)
            os.read(reader, 1)  # its exit must not compete with the parent's return
            os._exit(0)
        seconds = time.monotonic() - begun
        os.close(reader)
        os.close(writer)
        os.waitpid(child, 0)
    return seconds


def _pause_for_each_gib(folder: Path, quick: bool) -> Row:
    """Each figure is the difference between a large and a small job, so that fixed costs cancel."""
    small, large = 16 << 20, 1 << 30
    gib = (large - small) / (1 << 30)
    machine = fake_gpu.Machine(folder, 1)
    machine.show({0: large >> 20})
    ours, forks = [], []
    with (
        patch.dict(os.environ, machine.environment),
        fake_gpu.device(Path(f"/dev/nvidia-cw-pause-{os.getpid()}")) as device,
    ):
        for _ in range(3 if quick else 9):
            pauses = [_own_pause(machine.fakes["job"], device, size) for size in (small, large)]
            ours.append(1e3 * (pauses[1] - pauses[0]) / gib)
            forks.append(1e3 * (_fork_alone(large) - _fork_alone(small)) / gib)
    name = "a GPU take's pause outside the driver's calls, for each GiB"
    return against(name, ours, forks, unit="ms", peer="the fork alone", most=1.2)


def measure(quick: bool) -> list[Cost | Row]:
    sizes = [mib << 20 for mib in ((10, 100) if quick else (80, 800))]
    with tempfile.TemporaryDirectory() as folder:
        fakes = fake_gpu.build(Path(folder))
        with patch.dict(os.environ, CW_SNAPSHOT_LIBCUDA=str(fakes["driver"]), FAKE_CUDA_VERSION="13040"):
            costs = [_allocation(size) for size in sizes]
            costs += [_to_fork(fakes["job"], s, with_arena=one) for one in (False, True) for s in sizes]
        return [*costs, _pause_for_each_gib(Path(folder, "machine"), quick)]
