"""The interface through which we save and restore GPU state with a vendor's driver, and its implementations
for no GPU and for AMD's, which save nothing.

NVIDIA's backend, which can, is in cuda.py.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from datetime import timedelta
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu.inventory import GpuDevice

if TYPE_CHECKING:  # preflight names what is refused in the words of a backend
    from cw_snapshot.snapshot.kernel.process_info import ProcessInfo


class GpuStepFailedError(CwError):
    """The GPU state of the job could not be saved, and the job keeps running: the step "{step}" failed.

    Fix: see the driver's answers; docs/guides/gpu.md says what it can't do.
    """

    code = "gpu-step-failed"
    exit_code = ExitCode.ABORTED


class GpuLostError(CwError):
    """The GPU state of the job could not be restored after the pause; its processes will crash or hang.

    Fix: kill the job and restore it from its last snapshot.
    """

    code = "gpu-lost"
    exit_code = ExitCode.HARMED


class GpuProcessStoppedError(CwError):
    """Somebody has stopped processes of the job; their GPU memory is restored once they continue.

    Fix: `kill -CONT` them.
    """

    code = "gpu-waits"
    exit_code = ExitCode.ABORTED


class DriverFeature(Enum):
    """A feature that we need of a GPU driver. The values complete an error message."""

    CHECKPOINTS = "its GPUs"
    """Processes can be taken and resume on the same GPUs."""
    OTHER_GPUS = "other GPUs than it had"
    """Processes can resume on other GPUs."""


class GpuBackend(ABC):
    """A vendor's driver. An instance controls the GPU state of one or more processes on one node.

    A process is `running`, `locked` or `checkpointed`. The methods from `prepare` to `unlock` each move all
    processes to the next state concurrently. Moving them one at a time would deadlock ranks that wait for
    each other. They return when all have arrived, and fail when the driver refuses, crashes or has not
    answered after `limit` of wall-clock time. Then some processes may have arrived, and `unlock` is next.

    The driver runs inside the processes, so we never call it while one is stopped by a signal: it would not
    answer. If we die, the processes are restored without us.

    :param pids: in our pid namespace; `PID:THREAD` if the driver's thread is known. A stopped process can't
        report it.
    :param log: file that records what was done after we died.
    """

    devices: ClassVar[tuple[str, ...]]
    """The path prefixes of the driver's device files."""

    def __init__(self, pids: Sequence[int | str], log: Path) -> None:
        self.pids = pids
        self.log = log

    @classmethod
    def find(cls, facts: Sequence[ProcessInfo]) -> list[int]:
        """Return the pids of the processes that have a GPU open."""
        return [one.member.pid for one in facts if any(path.startswith(cls.devices) for path in one.files)]

    @classmethod
    @abstractmethod
    def missing_support(cls, needs: DriverFeature) -> tuple[str, str]:
        """Return why this machine's driver lacks a feature, and the fix; two empty strings if it has the
        feature.
        """

    @classmethod
    @abstractmethod
    def inventory(cls) -> list[GpuDevice]:
        """Return the GPUs of this machine and their memory.

        :raises NoInventoryError: the GPUs can't be queried.
        """

    def prepare(self, limit: timedelta) -> None:
        """Check that every process runs, has a working driver and is held by nobody else. They keep running.

        :raises GpuStepFailedError: the step failed; the other steps raise it too.
        """
        self._step("prepare", limit)

    def lock(self, limit: timedelta) -> None:
        """Finish queued GPU work and block further calls."""
        self._step("lock", limit)

    def checkpoint(self, limit: timedelta) -> None:
        """Move GPU memory to the processes' host memory, close the devices and hold the threads."""
        self._step("checkpoint", limit)

    def open(self, limit: timedelta) -> None:
        """Release the job's threads, which were held since GPU memory moved to the host, so that the SIGSTOP
        just sent stops them like any others.
        """
        self._step("open", limit)

    def close(self, limit: timedelta) -> None:
        """Continue the stopped processes, in place of a plain SIGCONT, so that only the GPU driver's thread
        runs in each. The job's own threads stay held until their GPU memory is back.
        """
        self._step("close", limit)

    def restore(self, limit: timedelta) -> None:
        """Copy GPU memory back from the host to its old addresses. The job's GPU calls and threads stay
        blocked until :meth:`unlock`.
        """
        self._step("restore", limit)

    @abstractmethod
    def unlock(self, limit: timedelta) -> None:
        """Let the job's GPU calls and threads continue, whichever step was reached. GPU memory still on the
        host is restored first.

        :param limit: excludes time during which somebody else has stopped a process, but such a stop is
            reported.
        :raises GpuProcessStoppedError: one has been stopped for that long. See :meth:`leave`.
        :raises GpuLostError: one could not be restored. It stays held until :meth:`end`.
        """

    @abstractmethod
    def state(self) -> Mapping[int, str]:
        """Return the GPU state of each process after the last driver call, such as `running`, `locked` or
        `checkpointed`.
        """

    @abstractmethod
    def restore_info(self) -> list[dict[str, int]]:
        """Return, for each living process, its `pid` and the id of the GPU driver's `thread` in it, both in
        its own pid namespace. A restore needs them.
        """

    @abstractmethod
    def set_guard(self, pid: int) -> None:
        """Record the guard's pid before the SIGSTOP. If we die, the guard leaves these processes stopped, and
        their GPU state is restored after it exits.
        """

    @abstractmethod
    def leave(self) -> None:
        """Give up control of the processes without waiting. Their GPU state is restored without us when they
        resume.
        """

    @abstractmethod
    def end(self, *, done: bool = True) -> None:
        """Give up control of the GPU processes at the end of a take or restore.

        :param done: nothing is left to restore. Otherwise they are restored first, or killed if their restore
            is incomplete.
        """

    @abstractmethod
    def _step(self, name: str, limit: timedelta) -> None:
        """Have the GPU driver do one step, such as lock, checkpoint or restore, in all processes.

        :raises GpuStepFailedError: the step failed.
        """


class NoGpu(GpuBackend):
    """The backend for processes that use no GPU. Every step is a no-op."""

    devices: ClassVar[tuple[str, ...]] = ()

    def __init__(self, pids: Sequence[int | str] = (), log: Path = Path(os.devnull)) -> None:
        super().__init__(pids, log)

    @classmethod
    def missing_support(cls, _: DriverFeature) -> tuple[str, str]:
        return "", ""

    @classmethod
    def inventory(cls) -> list[GpuDevice]:
        return []

    def unlock(self, limit: timedelta) -> None:
        pass

    def state(self) -> Mapping[int, str]:
        return {}

    def restore_info(self) -> list[dict[str, int]]:
        return []

    def set_guard(self, pid: int) -> None:
        pass

    def leave(self) -> None:
        pass

    def end(self, *, done: bool = True) -> None:
        pass

    def _step(self, name: str, limit: timedelta) -> None:
        pass


class AmdBackend(NoGpu):
    """AMD's GPUs, which can't be taken: the first step refuses, and the others are no-ops.

    Sources: criu's plugins/amdgpu, and AMDKFD_IOC_CRIU_OP in linux/kfd_ioctl.h.
    """

    devices = ("/dev/kfd",)

    @classmethod
    def missing_support(cls, _: DriverFeature) -> tuple[str, str]:
        return (
            "AMD's driver has no call that brings another process's GPU memory to the host: it hands it "
            "only to criu's amdgpu plugin, in the middle of a dump, and we load no plugin but ours",
            "take the job while it uses no GPU, or let it write checkpoints of its own",
        )

    def _step(self, name: str, limit: timedelta) -> None:
        raise GpuStepFailedError(step=name, evidence=[self.missing_support(DriverFeature.CHECKPOINTS)[0]])
