"""Jobs on GPUs that are not there: a stand-in for the driver, and processes that it works in.

What it can't show is that a real driver behaves so (docs/guides/gpu.md).
"""

from __future__ import annotations

import os
import shutil
import signal
import stat
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from cw_snapshot.snapshot.kernel import procfs
from tests.support.build import compile_c
from tests.support.engine import whole_lines

HERE = Path(__file__).parent
SOURCES = Path(__file__).parents[3] / "cuda_ckpt_c"
KIB = 64
"""Memory that a job has on its GPU."""
GPU = "GPU-00000000-0000-0000-0000-000000000001"
"""On which jobs begin."""
OTHER_GPU = "GPU-00000000-0000-0000-0000-000000000002"
HOST_MEMORY_AT = 0x200000000000 - (16 << 20)
HOST_MEMORY = bytes(range(256)) * 256 + bytes((2 << 20) - (64 << 10) - 1) + b"!"
"""What a process with :func:`mapped` devices has in its mapping of the control device."""
_REFUSED_BY_CRIU = os.makedev(10, 237)
"""/dev/loop-control: opening it does nothing."""


@cache
def _built() -> TemporaryDirectory[str]:
    """Compiled once by each process."""
    made = TemporaryDirectory(prefix="fake-gpu-")
    folder, library = Path(made.name), ("-fPIC", "-shared", f"-I{SOURCES}")
    driver = [HERE / "fake_driver.c", HERE / "fake_faults.c"]
    compile_c(driver, folder / "libfakecuda.so", *library)
    compile_c(driver, folder / "libfakecuda-old.so", *library, "-DOLD_DRIVER")
    compile_c([HERE / "fake_nvml_memory.c"], folder / "libfakenvml.so", *library, "-ldl")
    compile_c(
        [HERE / "fake_job.c", HERE / "fake_process.c"], folder / "fake_job", f"-I{SOURCES}", "-lpthread"
    )
    return made


def build(folder: Path) -> dict[str, Path]:
    """`driver`, `old-driver` (without the checkpoint functions) and `job`, in that folder."""
    shutil.copytree(_built().name, folder, dirs_exist_ok=True)
    names = {"driver": "libfakecuda.so", "old-driver": "libfakecuda-old.so", "job": "fake_job"}
    return {name: folder / file for name, file in names.items()}


@contextmanager
def device(path: Path) -> Iterator[Path]:
    """A device file that criu can't dump."""
    os.mknod(path, 0o600 | stat.S_IFCHR, _REFUSED_BY_CRIU)
    try:
        yield path
    finally:
        path.unlink()


@contextmanager
def outside_memory(ranks: int, size: int) -> Iterator[Path]:
    """A folder with a file for each rank's FAKE_CUDA_MEMORY. It counts in our cgroup, not in the job's."""
    with TemporaryDirectory(prefix="cw-test-gpu-", dir="/dev/shm") as name:
        folder = Path(name)
        folder.chmod(0o755)
        for rank in range(ranks):
            with (folder / str(rank)).open("wb") as file:
                os.fchmod(file.fileno(), 0o666)
                os.posix_fallocate(file.fileno(), 0, size)
        yield folder


def uuid(number: int) -> str:
    """Of the GPU whose file is /dev/nvidiaN."""
    return f"GPU-00000000-0000-0000-0000-{number + 1:012x}"


_SMI = """#!/bin/sh
[ "$1" != --query-gpu=driver_version ] || exec echo 610.43
case "$1" in --query-gpu=*) rows={folder}/gpus ;; *) rows={folder}/apps ;; esac
lost=$(cat {folder}/lost)
if [ -n "$lost" ] && [ "${{4:-$lost}}" = "$lost" ]; then
    echo "Unable to determine the device handle for GPU$lost: 0000:1$lost:00.0: Unknown Error"
    exit 255
fi
[ -n "$4" ] || exec cat $rows
[ "$4" -lt {count} ] || {{ echo "No devices were found"; exit 6; }}
grep "^GPU-[0-]*$(printf %x $(($4 + 1)))," $rows
exit 0
"""
"""With a GPU off the bus it lists none, but still answers `-i INDEX` for the others."""


class Machine:
    """Several GPUs of 80,000 MiB, as nvidia-smi, NVML and the driver show them on the node.

    :param folder: gets the stand-ins and an `nvidia-smi`.
    """

    def __init__(self, folder: Path, count: int) -> None:
        self._folder, self._count = folder, count
        self.fakes = build(folder)
        smi = folder / "nvidia-smi"
        smi.write_text(_SMI.format(folder=folder, count=count))
        smi.chmod(0o755)
        os.mknod(folder / "device", stat.S_IFCHR, _REFUSED_BY_CRIU)
        (folder / "device").chmod(0o666)
        self.environment = {
            "CW_SNAPSHOT_LIBCUDA": str(self.fakes["driver"]),
            "CW_SNAPSHOT_LIBNVML": str(folder / "libfakenvml.so"),
            "FAKE_CUDA_GPUS": str(folder / "free"),
            "PATH": f"{folder}:{os.environ['PATH']}",
        }
        """For commands and agents."""
        self.show()

    def show(
        self,
        used: Mapping[int, int] = {},
        mig: Sequence[int] = (),
        apps: Sequence[tuple[int, int, int]] = (),
        *,
        needs_reset: int | None = None,
        lost: int | None = None,
    ) -> None:
        """:param used: MiB by GPU number.
        :param apps: GPU number, pid and MiB of each process that the driver names.
        :param needs_reset: the GPU that has words in place of its numbers.
        :param lost: the GPU that has fallen off the bus."""
        free = {number: 80_000 - used.get(number, 0) for number in range(self._count)}
        rows = [
            f"{uuid(n)}, Fake 1, 80000, {80_000 - mib}, {mib}, {'Enabled' if n in mig else 'Disabled'}\n"
            for n, mib in free.items()
        ]
        if needs_reset is not None:
            rows[needs_reset] = f"{uuid(needs_reset)}, Fake 1{', [GPU requires reset]' * 4}\n"
        (self._folder / "lost").write_text("" if lost is None else str(lost))
        (self._folder / "gpus").write_text("".join(rows))
        (self._folder / "apps").write_text("".join(f"{uuid(n)}, {pid}, {mib}\n" for n, pid, mib in apps))
        (self._folder / "free").write_text(",".join(f"{uuid(n)}={mib << 20}" for n, mib in free.items()))

    def podman_options(self, *numbers: int) -> list[str]:
        """They give a container these GPUs."""
        return [f"--device={self._folder}/device:/dev/nvidia{number}" for number in numbers]


@contextmanager
def mapped() -> Iterator[dict[str, str]]:
    """Files that play the devices which a CUDA process maps; yields the variables that make it do so.

    Those of the GPU are empty, so that whoever reads their mappings gets SIGBUS.
    """
    suffix = f"-cw-{os.getpid()}"
    files = {"nvidiactl": HOST_MEMORY, "nvidia0": b"", "nvidia-uvm": b""}
    try:
        for name, content in files.items():
            Path("/dev", name + suffix).write_bytes(content)
        yield {"FAKE_CUDA_MAPPED": suffix}
    finally:
        for name in files:
            Path("/dev", name + suffix).unlink(missing_ok=True)


def losses(steps: int) -> list[str]:
    """What an undisturbed job prints."""
    first, last, found = 1, KIB * 128, []
    for step in range(1, steps + 1):
        first, last = ((word * 6364136223846793005 + step) % (1 << 64) for word in (first, last))
        found.append(f"{first ^ last:016x}")
    return found


def steps_of(lines: Sequence[str], rank: int = 0) -> list[int]:
    """The steps that a rank has told, each with the right loss."""
    told = [line.split() for line in lines if line.startswith(f"{rank} ")]
    steps = [int(step) for _, step, _ in told]
    right = losses(max(steps, default=0))
    assert [loss for _, _, loss in told] == [right[step - 1] for step in steps]
    return steps


def assert_undisturbed(lines: Sequence[str], ranks: int = 1) -> None:
    """Every rank has told every step once."""
    for rank in range(ranks):
        steps = steps_of(lines, rank)
        assert steps == list(range(1, len(steps) + 1))


def let_go(pid: int) -> None:
    """End what holds a process after a test that failed: it can't be reaped before."""
    with suppress(procfs.ProcessGoneError):
        if holder := int(procfs.status(pid)["TracerPid"]):
            os.kill(holder, signal.SIGKILL)


class Job:
    """A process with a GPU, started without cw-snapshot."""

    def __init__(self, program: Path, gpu: Path, log: Path, rank: int = 0) -> None:
        self._log = log
        with log.open("w") as output:
            self.process = subprocess.Popen(
                [program, gpu, str(KIB), "2000"], stdout=output, env={**os.environ, "RANK": str(rank)}
            )

    @property
    def pid(self) -> int:
        return self.process.pid

    def lines(self) -> list[str]:
        return whole_lines(self._log.read_text())

    def end(self) -> None:
        let_go(self.pid)
        self.process.kill()
        self.process.wait()
