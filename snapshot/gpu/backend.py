"""What takes and restores know of a vendor's GPUs and driver, and the vendors that can't do it.

The one that can is in gpu_cuda.py.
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
from cw_snapshot.snapshot.gpu.inventory import Gpu

if TYPE_CHECKING:  # preflight names what is refused in the words of a backend
    from cw_snapshot.snapshot.kernel.process_facts import ProcessFacts


class GpuStepFailedError(CwError):
    """The GPU state of the job could not be taken, and the job runs on: the step "{step}" failed.

    Fix: see the driver's answers; docs/gpu.md says what it can't do.
    """

    exit_code = ExitCode.ABORTED


class GpuLostError(CwError):
    """The GPU state of the job could not be brought back; its processes will crash or wait for ever.

    Fix: end the job, and restore it from its last snapshot.
    """

    exit_code = ExitCode.HARMED


class GpuWaitsError(CwError):
    """Somebody has stopped processes of the job; their GPU memory comes back when they go on.

    Fix: `kill -CONT` them.
    """

    exit_code = ExitCode.ABORTED


class Needs(Enum):
    """What is wanted of a driver."""

    CHECKPOINTS = "its GPUs"
    """Processes can be taken, and go on with the same GPUs."""
    OTHER_GPUS = "other GPUs than it had"
    """They can go on with others."""


class GpuBackend(ABC):
    """A vendor's driver. An instance is its hold on the GPU side of some processes of one node, one or many.

    A process is `running`, `locked` or `checkpointed`. The methods from `prepare` to `unlock` each bring all
    processes to the next state, at the same time: one after the other, ranks that wait for each other would
    never get there. They return when all have arrived, and fail when the driver refuses, crashes or has not
    answered after `limit` of wall-clock time. Then some processes may have arrived, and `unlock` is next.

    The driver works in the processes themselves: it is asked nothing while one is stopped by a signal, for no
    answer would come. When we die, the processes are brought back without us.

    :param pids: as we see them; `PID:THREAD` where the driver's thread is known, which a stopped process
        can't tell.
    :param log: file that tells what was done after our death.
    """

    devices: ClassVar[tuple[str, ...]]
    """How the paths of its device files begin."""

    def __init__(self, pids: Sequence[int | str], log: Path) -> None:
        self.pids = pids
        self.log = log

    @classmethod
    def find(cls, facts: Sequence[ProcessFacts]) -> list[int]:
        """Pids of the processes that have a GPU open."""
        return [one.member.pid for one in facts if any(path.startswith(cls.devices) for path in one.files)]

    @classmethod
    @abstractmethod
    def lacking(cls, needs: Needs) -> tuple[str, str]:
        """What this machine's driver lacks for it, and the fix; empty texts when it can do it."""

    @classmethod
    @abstractmethod
    def inventory(cls) -> list[Gpu]:
        """The GPUs of this machine and their memory.

        :raises NoInventoryError: nobody can tell.
        """

    def prepare(self, limit: timedelta) -> None:
        """The driver works in all processes, they run, and nobody else holds them. They go on.

        :raises GpuStepFailedError: as the others do.
        """
        self._step("prepare", limit)

    def lock(self, limit: timedelta) -> None:
        """Queued GPU work gets done, and further calls wait."""
        self._step("lock", limit)

    def checkpoint(self, limit: timedelta) -> None:
        """GPU memory is in the processes' host memory, and no device is open. Their threads are held."""
        self._step("checkpoint", limit)

    def open(self, limit: timedelta) -> None:
        """After the SIGSTOP: the threads are let go, into that stop."""
        self._step("open", limit)

    def close(self, limit: timedelta) -> None:
        """In the place of the SIGCONT: the threads are held, and the driver can work again."""
        self._step("close", limit)

    def restore(self, limit: timedelta) -> None:
        """GPU memory is back at its addresses. Calls wait, and the threads are held."""
        self._step("restore", limit)

    @abstractmethod
    def unlock(self, limit: timedelta) -> None:
        """Calls and threads go on. From any state: what is still in host memory goes back first.

        :param limit: time in which somebody else has stopped a process does not count, but it is told.
        :raises GpuWaitsError: one has been stopped for so long. See :meth:`leave`.
        :raises GpuLostError: one could not be brought back. It stays held until :meth:`end`.
        """

    @abstractmethod
    def state(self) -> Mapping[int, str]:
        """How each process was after the last step."""

    @abstractmethod
    def for_restore(self) -> list[dict[str, int]]:
        """Of each living process its `pid` and the driver's `thread`, as it sees them itself."""

    @abstractmethod
    def guarded_by(self, pid: int) -> None:
        """Before the SIGSTOP: should we die, that guard leaves these processes stopped, and they are brought
        back when it has ended."""

    @abstractmethod
    def leave(self) -> None:
        """The processes are brought back when they go on, without us."""

    @abstractmethod
    def end(self, *, done: bool = True) -> None:
        """Give up the hold.

        :param done: nothing is left to bring back; else that is done first, or what is half made is killed.
        """

    @abstractmethod
    def _step(self, name: str, limit: timedelta) -> None:
        """Do one step. :raises GpuStepFailedError:"""


class NoGpu(GpuBackend):
    """Of processes that use no GPU: no step has anything to do."""

    devices: ClassVar[tuple[str, ...]] = ()

    def __init__(self, pids: Sequence[int | str] = (), log: Path = Path(os.devnull)) -> None:
        super().__init__(pids, log)

    @classmethod
    def lacking(cls, _: Needs) -> tuple[str, str]:
        return "", ""

    @classmethod
    def inventory(cls) -> list[Gpu]:
        return []

    def unlock(self, limit: timedelta) -> None:
        pass

    def state(self) -> Mapping[int, str]:
        return {}

    def for_restore(self) -> list[dict[str, int]]:
        return []

    def guarded_by(self, pid: int) -> None:
        pass

    def leave(self) -> None:
        pass

    def end(self, *, done: bool = True) -> None:
        pass

    def _step(self, name: str, limit: timedelta) -> None:
        pass


class AmdBackend(NoGpu):
    """AMD's GPUs, which can't be taken: the first step refuses, and so no other has anything to do.

    Sources: criu's plugins/amdgpu, and AMDKFD_IOC_CRIU_OP in linux/kfd_ioctl.h.
    """

    devices = ("/dev/kfd",)

    @classmethod
    def lacking(cls, _: Needs) -> tuple[str, str]:
        return (
            "AMD's driver has no call that brings another process's GPU memory to the host: it hands it "
            "only to criu's amdgpu plugin, in the middle of a dump, and we load no plugin but ours",
            "take the job while it uses no GPU, or let it write checkpoints of its own",
        )

    def _step(self, name: str, limit: timedelta) -> None:
        raise GpuStepFailedError(step=name, evidence=[self.lacking(Needs.CHECKPOINTS)[0]])
