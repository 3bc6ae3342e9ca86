"""Making the processes of a job shut down NVML, NVIDIA's monitoring library, for a take.

Monitors and launchers have GPU device files open through NVML without using CUDA. The driver can't checkpoint
such a process, and criu can't dump those files. So our preloaded library shuts NVML down on request, and
initializes it again in the program's next call (docs/internals/monitors.md).

The command `release` does that, and also blocks new NVML calls until the command `resume`. The block is a
*lease*: it runs out by itself unless we repeat `release`, so the job goes on if we die.

Processes that do use CUDA get the same command, but need not close their files. They only must stay out of
NVML while the driver blocks their GPU calls (the *lock*) and saves their GPU memory (the *checkpoint*).
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.gpu.backend import GpuStepFailedError
from cw_snapshot.snapshot.gpu.cuda import CudaBackend, without_cuda
from cw_snapshot.snapshot.gpu.forks import has_driver_thread
from cw_snapshot.snapshot.gpu.nccl import plugin_control
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo
from cw_snapshot.snapshot.kernel.tree import Tree

LEASE = timedelta(seconds=5)
"""How long a process's NVML calls wait after our last request, if we die. Time spent stopped or in a snapshot
does not count.
"""
_CALL_LIMIT = timedelta(seconds=10)
"""How long an NVML call may last. nvmlInit takes seconds on a machine with many GPUs."""
_SOCKET_LIMIT = timedelta(seconds=1)
"""How long a process may have device files and no control socket, as between a vfork and its exec."""
_POLL = timedelta(milliseconds=10)
_STOP_TRIES = 3
_MAX_REASON = 200
_PROGRAM_WORDS = 4
"""How many words of a command line may name the program, as in `python -u -m deepspeed.launcher.launch`."""
_SWITCHES = (
    (re.compile(r"^\S*\bwandb"), "start the job with WANDB_X_DISABLE_STATS=true"),
    (re.compile(r"\bdeepspeed\b"), "start the job with `torchrun` instead of DeepSpeed's launcher"),
    (re.compile(r"^(\S*/)?nvidia-smi\b"), "run nvidia-smi outside the job"),
)
"""What keeps a known program from using NVML, by a pattern for its command line."""
_OTHER_SWITCH = "end the process or turn off its GPU monitoring, or run it outside the job"


class MonitorKeepsGpuError(CwError):
    """A process of the job uses NVML without CUDA, as GPU monitors do. That process did not close the GPUs'
    device files for the take, and criu can't dump these files. The job runs on; nothing else was touched.

    Fix: follow the fix that is given for each process.
    """

    code = "monitor-keeps-gpu"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class _Obstacle:
    """Why a process is not ready for a take."""

    why: str
    patience: timedelta = timedelta()
    """How long it may take to go away by itself."""


_NO_SOCKET = _Obstacle(
    "the files were not opened through an NVML that libcwnccl.so intercepts", patience=_SOCKET_LIMIT
)
_SILENT = _Obstacle("libcwnccl.so in the process does not answer", patience=_SOCKET_LIMIT)
"""The library closes its socket in the process's last nvmlShutdown, so the next try may succeed."""
_BUSY = _Obstacle("an NVML call of the process does not return", patience=_CALL_LIMIT)
_STOPPED = _Obstacle("the process is stopped, so it can't shut NVML down")
_FILES_LEFT = _Obstacle("the device files are still open after nvmlShutdown")


def switch_for(pid: int) -> str:
    """Return how the user can keep a process from using NVML."""
    command = ""
    with suppress(OSError):
        words = (procfs.PROC / str(pid) / "cmdline").read_text(errors="replace").split("\0")
        command = " ".join(words[:_PROGRAM_WORDS])
    for pattern, switch in _SWITCHES:
        if pattern.search(command):
            return switch
    return _OTHER_SWITCH


def why_kept(pid: int) -> str:
    """Return why a take could not make a process without CUDA close its GPU device files; empty if nothing
    is known against it. The process is not changed.
    """
    obstacles = _retry_until_ready([pid], lambda pid: _ask(pid, "status") if _has_devices(pid) else None)
    return obstacles.get(pid, "")


def resume(pids: Iterable[int]) -> None:
    """Let the NVML calls of these processes continue. Where that fails, their lease runs out."""
    for pid in pids:
        _ask(pid, "resume")


def _ask(pid: int, line: str, limit: timedelta = LEASE) -> _Obstacle | None:
    """Send a command to our library in a process. Return why the process is not ready; None if it is."""
    try:
        # A stopped process would not answer, and criu can't dump the connection that we would leave.
        if procfs.read_stat(pid).state in "Tt":
            return _STOPPED
        answer = plugin_control.request(pid, line, limit, kind="nvml")
    except procfs.ProcessGoneError:
        return _NO_SOCKET
    except CwError:  # a restore that has succeeded must not fail here
        return _SILENT
    if answer is None:
        return _NO_SOCKET
    if answer.get("busy"):
        return _BUSY
    return _Obstacle(str(answer["refusal"])[:_MAX_REASON]) if answer.get("refusal") else None


def _ask_to_release(pid: int) -> _Obstacle | None:
    return _ask(pid, f"release {round(LEASE.total_seconds() * 1000)}", _CALL_LIMIT)


def _close_devices(pid: int) -> _Obstacle | None:
    """Ask a process without CUDA to shut NVML down. Only /proc is believed about the result."""
    obstacle = _ask_to_release(pid)
    if obstacle is _BUSY:  # its nvmlInit may be about to open them
        return obstacle
    if _has_devices(pid, mapped=True):
        return obstacle or _FILES_LEFT
    return None


def _block_calls(pid: int) -> _Obstacle | None:
    """Ask a CUDA process to leave NVML. What stays open there, the driver closes in its checkpoint."""
    obstacle = _ask_to_release(pid)
    return obstacle if obstacle in (_BUSY, _SILENT) else None


def _retry_until_ready(pids: Collection[int], step: Callable[[int], _Obstacle | None]) -> dict[int, str]:
    """Repeat a step for all processes until none has an obstacle. Return the obstacles that have lasted too
    long, by pid.
    """
    first_seen: dict[tuple[int, _Obstacle], float] = {}
    while True:
        outcomes = [(pid, step(pid)) for pid in pids]
        obstacles = [(pid, obstacle) for pid, obstacle in outcomes if obstacle]
        if not obstacles:
            return {}

        now = time.monotonic()
        lasting = {}
        for pid, obstacle in obstacles:
            since = first_seen.setdefault((pid, obstacle), now)
            if now - since >= obstacle.patience.total_seconds():
                lasting[pid] = obstacle.why
        if lasting:
            return lasting
        time.sleep(_POLL.total_seconds())


def _has_devices(pid: int, *, mapped: bool = False) -> bool:
    """Return whether a process has a GPU's device file open or, with `mapped`, mapped."""
    try:
        names = [descriptor.target for descriptor in procfs.descriptors(pid)]
        if mapped:
            names += [mapping.name for mapping in procfs.mappings(pid)]
    except (procfs.ProcessGoneError, ProcessLookupError, PermissionError):
        return False
    return any(name.startswith(CudaBackend.devices) for name in names)


def _evidence(obstacles: Mapping[int, str], what: str) -> list[str]:
    lines = []
    for pid, why in obstacles.items():
        name = "ended"
        with suppress(procfs.ProcessGoneError):
            name = procfs.read_stat(pid).comm
        lines.append(f"pid {pid} ({name}) {what}: {why}; fix: {switch_for(pid)}")
    return lines


def _raise_if_open(obstacles: Mapping[int, str]) -> None:
    if obstacles:
        evidence = _evidence(obstacles, "still has a GPU's device files open")
        raise GpuStepFailedError(step="checkpoint", evidence=evidence)


class TreeMonitors:
    """Keeps the processes of one tree out of NVML during a take. Call the methods in the order they are
    defined; :meth:`resume` may be called at any point.
    """

    def __init__(self) -> None:
        self._cuda_pids: list[int] = []
        self._monitor_pids: set[int] = set()
        """The pids of the processes without CUDA that we have asked to close their device files."""
        self._renewal: threading.Thread | None = None
        self._stop_renewal = threading.Event()

    @staticmethod
    def try_out(facts: Sequence[ProcessInfo]) -> list[ProcessInfo]:
        """Prove that the processes without CUDA close their device files, and return the facts about all
        other processes. NVML calls continue at once: the training may need them to reach its quiesce point.

        :raises MonitorKeepsGpuError: a process did not close them.
        """
        pending = [pid for pid in CudaBackend.find(facts) if not has_driver_thread(pid)]
        monitors = set(pending)
        while pending:
            try:
                obstacles = _retry_until_ready(pending, _close_devices)
            finally:
                resume(pending)
            if not obstacles:
                break
            # Ask the driver before refusing. The name of its thread is only a hint, and a process may have
            # started CUDA meanwhile.
            pids_without_cuda = without_cuda(list(obstacles))
            if pids_without_cuda:
                reasons = {pid: obstacles[pid] for pid in pids_without_cuda}
                raise MonitorKeepsGpuError(evidence=_evidence(reasons, "keeps them"))
            # The processes with obstacles use CUDA after all, so they are no monitors.
            monitors -= obstacles.keys()
            pending = [pid for pid in pending if pid not in obstacles]
        return [process for process in facts if process.member.pid not in monitors]

    def before_lock(self, cuda_pids: Iterable[int | str]) -> None:
        """Wait until no thread of the CUDA processes is in an NVML call, and block new calls. The driver
        works on NVML's state from its lock on.

        :raises GpuStepFailedError: a call did not return. The next three methods raise it too.
        """
        self._cuda_pids = [int(pid) for pid in cuda_pids]
        self._block_cuda("lock")
        if self._cuda_pids:
            self._renewal = threading.Thread(target=self._renew, daemon=True)
            self._renewal.start()

    def _block_cuda(self, step: str) -> None:
        obstacles = _retry_until_ready(self._cuda_pids, _block_calls)
        if obstacles:
            raise GpuStepFailedError(step=step, evidence=_evidence(obstacles, "is still in NVML"))

    def _renew(self) -> None:
        """Keep the calls blocked while other nodes lock their GPUs."""
        while not self._stop_renewal.wait(LEASE.total_seconds() / 5):
            for pid in self._cuda_pids:
                _ask_to_release(pid)

    def _end_renewal(self) -> None:
        self._stop_renewal.set()
        if self._renewal is not None:
            self._renewal.join()

    def before_checkpoint(self) -> None:
        """Renew the CUDA processes' lease a last time. It can't run out during the checkpoint, which keeps
        their threads from running.
        """
        self._end_renewal()
        self._block_cuda("checkpoint")

    def close_devices(self, facts: Sequence[ProcessInfo]) -> list[ProcessInfo]:
        """Make the processes without CUDA close their device files. Return the facts about the others."""
        self._close(pid for pid in CudaBackend.find(facts) if pid not in self._cuda_pids)
        return [process for process in facts if process.member.pid in self._cuda_pids]

    def _close(self, pids: Iterable[int]) -> None:
        self._monitor_pids.update(pids)
        _raise_if_open(_retry_until_ready(self._monitor_pids, _close_devices))

    def _holders(self, tree: Tree) -> list[trees.TreeProcess]:
        """Return the tree's processes without CUDA that have a GPU's device file open."""
        return [
            member for member in tree.living if member.pid not in self._cuda_pids and _has_devices(member.pid)
        ]

    def before_stop(self, tree: Tree) -> None:
        """Repeat :meth:`close_devices`: the wait for other nodes may have outlasted the leases."""
        current_tree = trees.find(tree.root.pid)
        self._monitor_pids &= {member.pid for member in current_tree.living}
        self._close(member.pid for member in self._holders(current_tree))

    def after_stop(self, tree: Tree, limit: timedelta, on_orphan: Callable[[int], None]) -> Tree:
        """Deal with processes that have opened a GPU at the last moment, such as a new nvidia-smi, and return
        the stopped tree. Only they run again, so nobody can start the next one.

        :param limit: for stopping them again.
        """
        original_pids = {member.pid for member in tree.members}
        try:
            for _ in range(_STOP_TRIES):
                late_holders = self._holders(tree)
                if not late_holders:
                    return tree
                pids = [member.pid for member in late_holders]
                self._monitor_pids.update(pids)
                trees.resume(late_holders, tree.stopped_before)
                _raise_if_open(_retry_until_ready(pids, _close_devices))
                stopped_again = trees.stop(tree, limit, on_orphan=on_orphan)
                tree = replace(stopped_again, stopped_before=tree.stopped_before)
            _raise_if_open(
                {member.pid: "the process keeps reopening the device files" for member in self._holders(tree)}
            )
        except BaseException:  # the caller resumes only those that it knows
            trees.resume(member for member in tree.members if member.pid not in original_pids)
            raise
        return tree

    def resume(self) -> None:
        """Let all NVML calls continue. Call it when no thread is held any more."""
        self._end_renewal()
        pids = [*self._cuda_pids, *self._monitor_pids]
        self._cuda_pids = []
        self._monitor_pids = set()
        resume(pids)
