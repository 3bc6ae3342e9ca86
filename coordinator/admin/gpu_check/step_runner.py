"""What all steps of `gpu-check` share: the options, the size of the test jobs, and common sequences of steps.

A step is one named trial with a time limit. Its function writes measurements into a dict, `facts`, and raises
if the trial fails. A `Training` describes a test job, and `Trainings` runs one such job at a time.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from cw_snapshot.coordinator.admin.gpu_check import parts
from cw_snapshot.coordinator.admin.gpu_check.questions import CYCLES, Facts
from cw_snapshot.coordinator.admin.gpu_check.trainings import Training, Trainings
from cw_snapshot.coordinator.admin.gpu_check.verdicts import Verdicts
from cw_snapshot.snapshot.gpu.inventory import GpuDevice
from cw_snapshot.snapshot.gpu.nccl.control import version_text
from cw_snapshot.snapshot.native import native_dir

PROGRAMS = Path(__file__).resolve().parent / "programs"
OUR_PYTHON = (sys.executable, "-I", "-B")
JOB = (*OUR_PYTHON, PROGRAMS / "gpu_job.py")
# Scripts for `python -c`. Each prints its answer, or nothing.
SEES_A_GPU = "import sys, torch; print(sys.executable if torch.cuda.is_available() else '')"
_WHEELS_NCCL = """import os, sys
files = (os.path.join(folder, "nvidia/nccl/lib/libnccl.so.2") for folder in sys.path if folder)
print(next(filter(os.path.exists, files), ""))"""
_SYSTEMS_NCCL = "import ctypes; print(ctypes.CDLL('libnccl.so.2')._name)"
_NCCL_VERSION = """import ctypes, sys
code = ctypes.c_int()
ctypes.CDLL(sys.argv[1]).ncclGetVersion(ctypes.byref(code))
print(code.value)"""
EXPANDABLE = tuple(f"PYTORCH_{name}_CONF=expandable_segments:True" for name in ("CUDA_ALLOC", "ALLOC"))
"""Arguments of `env` that turn on torch's expandable segments. torch 2.9 has renamed the variable."""
_QUERY_SECONDS = 120
"""The limit of a program that is asked a question. A first import of torch may take a minute."""


@dataclass(frozen=True, slots=True)
class GpuCheckOptions:
    """The options of `cw-snapshot gpu-check`, whose help describes them. Jobs get the paths, so those are
    absolute.
    """

    archive: Path
    only: Sequence[str]
    python: str
    nccl: Path | None
    work: Path | None
    nodes: Sequence[str]
    cluster: Path | None
    limit: float
    """Seconds for each step."""
    libcuda: Path | None = None
    cycles: int = CYCLES


def rdma_devices() -> list[str]:
    return sorted(path.name for path in Path("/sys/class/infiniband").glob("*"))


def chosen_transport() -> str:
    """Return `rdma` if this machine has such devices and `tcp` if not, unless the user has chosen."""
    return os.environ.get("CWSNAP_NET_TRANSPORT") or ("rdma" if rdma_devices() else "tcp")


def plugin_settings(network: str, plugin: str, transport: str) -> list[str]:
    """Return arguments of `env` with which NCCL fails rather than use another network than this one."""
    # The plugin is given by its name and a search path, since not every NCCL accepts a file's path.
    folders = ":".join(filter(None, (str(native_dir()), os.environ.get("LD_LIBRARY_PATH"))))
    return [
        f"NCCL_NET={network}",
        f"NCCL_NET_PLUGIN={plugin}",
        f"LD_LIBRARY_PATH={folders}",
        f"CWSNAP_NET_TRANSPORT={transport}",
    ]


def printed(*command: str | Path) -> str:
    """Return what a program prints; nothing if it is missing or hangs."""
    with suppress(OSError, subprocess.TimeoutExpired):
        # Keep Python from importing from the current folder: we are root, and it may be any user's.
        environment = {**os.environ, "PYTHONSAFEPATH": "1"}
        process = subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=_QUERY_SECONDS,
        )
        return process.stdout.strip()
    return ""


class StepRunner:
    """Runs steps on the check's jobs. Each step of a sequence adds one thing that can fail.

    A step with a non-empty `skip_reason` is skipped. `no_nccl` and `no_torch` are such reasons.
    """

    def __init__(self, options: GpuCheckOptions, jobs: Trainings, verdicts: Verdicts) -> None:
        self.options = options
        self.jobs = jobs
        self._verdicts = verdicts
        self.gpus: Sequence[GpuDevice] = ()
        """The GPUs as they were before the first job started. The check's first step sets this and `mib`."""
        self.mib = 64
        """MiB of GPU memory for the largest job. A rank of any other job gets an eighth."""
        self.nccl = str(
            options.nccl
            or printed(options.python, "-c", _WHEELS_NCCL)
            or printed(sys.executable, "-c", _SYSTEMS_NCCL)
        )
        self.no_nccl = "" if self.nccl else "no NCCL was found: pass --nccl or --python"

    def nccl_version(self) -> str:
        """Return the version of the NCCL that all steps use; empty without one, or if torch has another."""
        libraries = {self.nccl, printed(self.options.python, "-c", _WHEELS_NCCL)} - {""}
        codes = {printed(sys.executable, "-c", _NCCL_VERSION, library) for library in libraries}
        code = codes.pop() if len(codes) == 1 else ""
        return version_text(int(code)) if code.isdecimal() else ""

    @cached_property
    def torch_python(self) -> str:
        """The path of the user's Python if its torch sees a GPU, else empty."""
        return printed(self.options.python, "-c", SEES_A_GPU)

    @property
    def no_torch(self) -> str:
        return (
            "" if self.torch_python else f"{self.options.python} has no torch that sees a GPU: pass --python"
        )

    @property
    def idle(self) -> Mapping[str, int]:
        """The bytes in use on each GPU without the check's jobs."""
        return {gpu.uuid: gpu.used for gpu in self.gpus}

    @property
    def gpu_count(self) -> int:
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        return len(visible.split(",")) if visible else len(self.gpus)

    def job(self, *options: str | Path) -> list[str | Path]:
        """Return the command of a small job that needs only the driver."""
        return [*JOB, "--mib", str(self.mib // 8), *options]

    def do(self, name: str, work: Callable[[Facts], object], skip_reason: str = "") -> None:
        """Run one step and record its verdict. A failure is recorded, and not raised."""
        self._verdicts.do(name, work, self.options.limit, skip_reason)

    def with_nccl(self, title: str, training: Training, skip_reason: str, *, local: bool = True) -> None:
        """Run the steps for a job with NCCL. Only a `local` job gets the steps that do parts of a take."""
        self.do(f"{title}: sums", partial(self.jobs.run, training), skip_reason)
        if local:
            self.do(
                f"{title}: down and up", partial(self.parts, training, down=True, held=False), skip_reason
            )
            self.do(f"{title}: down, held and up", partial(self.parts, training, down=True), skip_reason)
        self.snapshot(f"{title}: ", training, skip_reason)

    def snapshot(self, title: str, training: Training, skip_reason: str) -> None:
        """Run two steps: take the job, then kill and restore it. Their names begin with `title`."""
        self.do(f"{title}take", partial(self.jobs.take, training), skip_reason)
        self.do(f"{title}kill and restore", partial(self.jobs.restore, training), skip_reason)

    def parts(
        self, training: Training, facts: Facts, *, down: bool = False, held: bool = True, arenas: bool = False
    ) -> None:
        """Do parts of a take without criu, and check that the job goes on.

        :param down: destroy and recreate the NCCL communicators.
        :param held: move the GPU memory to the host and back.
        :param arenas: use the driver's custom storage for that.
        """
        self.jobs.use(training)
        with parts.communicators_down(self.jobs.tree(), facts) if down else nullcontext():
            if held:
                self.hold(facts, arenas=arenas)
        self.jobs.goes_on()

    def hold(self, facts: Facts, *, arenas: bool = False) -> None:
        """Move the running job's GPU memory to the host and back."""
        parts.hold(
            self.jobs.tree(), self.jobs.evidence / "cw-gpu.log", self.idle, facts, custom_storage=arenas
        )
