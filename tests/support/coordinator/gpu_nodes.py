"""Jobs on the GPUs of several nodes without criu: all of our own parts, and a stand-in for the driver.

In the place of criu's part a tree is stopped, its dump refuses what criu would refuse, and it goes on. A take
is then a matter of milliseconds, and can be tried with every fault at every step.
"""

from __future__ import annotations

import os
import queue
import re
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.phases.gpu_take import GpuTakeParticipant
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.node.worker import OperationWorker
from cw_snapshot.coordinator.operations import failures
from cw_snapshot.coordinator.operations.agent_transport import AgentTransport
from cw_snapshot.coordinator.operations.phase_driver import PhaseDriver
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import (
    GPU_TAKE,
    Barrier,
    BarrierOutcome,
    BarrierParticipant,
    Phase,
)
from cw_snapshot.coordinator.protocol.node_requests import NodeTakeRequest
from cw_snapshot.coordinator.protocol.transport import InboxMessage, StreamEnded
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.frames import FramedSocket
from cw_snapshot.coordinator.protocol.wire.node_requests import answer_of
from cw_snapshot.coordinator.records.jobs.local import JobStore
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.kernel import process_info, procfs, tree
from cw_snapshot.snapshot.kernel.resumer import TreeResumer
from cw_snapshot.snapshot.kernel.timing import PauseTimes
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.restore import gpu_restore
from cw_snapshot.snapshot.take import gpu_take
from cw_snapshot.snapshot.take.gpu_take import GpuTreeTake
from cw_snapshot.snapshot.take.tree_take import TreeTake
from cw_snapshot.storage.write.refusing_broker import RefusingBroker
from tests.support import fake_gpu
from tests.support.engine import eventually, whole_lines
from tests.support.fake_gpu import GPU, KIB

_STOP = timedelta(seconds=30)


class DumpRefusedError(CwError):
    """criu can't dump a process that has a GPU open."""

    code = "dump-refused"
    exit_code = ExitCode.ABORTED


class WithoutCriu(TreeTake):
    """A take that leaves no snapshot."""

    def open_ahead(self) -> None:
        pass

    def update_inspection(self, facts: Sequence[process_info.ProcessInfo]) -> None:
        pass

    def open(self) -> None:
        pass

    def stop(self) -> None:
        self._resumer = TreeResumer()
        self.times = PauseTimes(begin=time.monotonic())
        self.tree = tree.stop(self.tree, _STOP)
        self._stopped = True

    def skeleton(self) -> None:
        if pids := CudaBackend.find(process_info.gather(self.tree)):
            raise DumpRefusedError(evidence=[f"pid {pid}" for pid in pids])

    def unread_terminals(self) -> list[str]:
        return []

    def shadow(self) -> None:
        self.times.mark("shadowed")

    def abort(self) -> None:
        if self._stopped:
            self.go()
        self.end()


class Take(GpuTreeTake, WithoutCriu):
    """What is tested: the GPU's part around that."""


class Work(GpuTakeParticipant):
    """A node's part of the take."""

    def _preflight(self) -> dict[str, Any]:
        limits = deadlines.take_limits(deadlines.DeadlineInputs(1, 0), timedelta(seconds=60), stop=False)
        name = f"gpus-{self._root}"
        self._tree_operation = Take(tree.find(self._root), criu=find_criu(), name=name, limits=limits)
        return {"record": None}

    def _pages(self) -> dict[str, Any]:
        return {}


class Wires(AgentTransport):
    """To workers that are threads of ours."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self.inbox: queue.Queue[InboxMessage] = queue.Queue()
        self.theirs: dict[str, FramedSocket] = {}
        self._ours: dict[str, FramedSocket] = {}
        for node in nodes:
            ours, theirs = socket.socketpair()
            self._ours[node], self.theirs[node] = FramedSocket(ours), FramedSocket(theirs)
            threading.Thread(target=self._read_stream, args=(node,), daemon=True).start()

    def _read_stream(self, node: str) -> None:
        while (message := self._ours[node].receive(wire.FromNode())) is not None:
            self.inbox.put(InboxMessage(node, answer_of(message.vote, node)))
        self.inbox.put(InboxMessage(node, StreamEnded(None)))
        self._ours[node].close()

    def send_phase(self, phase: Phase) -> None:
        self._send(wire.ToNode(command=wire.Command(epoch=1, phase=phase)))

    def finish(self, *, durable: bool) -> None:
        self._send(wire.ToNode(finish=wire.Finish(durable=durable)))

    def _send(self, message: wire.ToNode) -> None:
        for frames in self._ours.values():
            with suppress(OSError):
                frames.send(message)

    def cut(self, node: str) -> None:
        """Nothing more reaches that node."""
        self._ours[node].end()

    def close(self) -> None:
        for frames in self._ours.values():
            frames.end()


class GpuNodes:
    """A job with ranks on several nodes, and what was done to it.

    :param folder: with what :func:`installed` has put there.
    """

    def __init__(self, folder: Path, device: Path, nodes: int = 2, ranks: int = 1) -> None:
        self.folder = folder
        self.ranks = nodes * ranks
        self._nodes = [f"n{number}" for number in range(nodes)]
        self.faults("")
        self._journal = folder / "journal"
        self._journal.write_text("")
        command = [folder / "fake_job", device, str(KIB), "500"]
        self._roots = []
        for number, node in enumerate(self._nodes):
            counts = map(str, (ranks, number, nodes))
            with (folder / f"{node}.log").open("w") as log:
                root = subprocess.Popen([program("cw-ranks"), *counts, "--", *command], stdout=log)
            self._roots.append(root)
        eventually("all compute", lambda: all(self.told(rank) for rank in range(self.ranks)))
        self.pids = [pid for root in self._roots for pid in procfs.children(root.pid)]

    def faults(self, text: str) -> None:
        """What the driver does wrong from now on."""
        for mark in self.folder.glob("faults.*"):
            mark.unlink()
        (self.folder / "faults").write_text(text)

    def journal(self) -> list[str]:
        """Calls of the driver, and their results."""
        return whole_lines(self._journal.read_text())

    def state(self, pid: int) -> str:
        """Of its GPU, as the process itself has it (tests/support/fake_gpu/fake.h)."""
        with Path(f"/proc/{pid}/mem").open("rb") as memory:
            memory.seek(0x200000000008)
            return ("running", "locked", "checkpointed")[memory.read(1)[0]]

    def log(self) -> list[str]:
        return [
            line
            for node in self._nodes
            for line in (self.folder / f"{node}.log").read_text().split("\n")[:-1]
        ]

    def told(self, rank: int) -> int:
        return sum(line.startswith(f"{rank} ") for line in self.log())

    def try_take(
        self, faults: Mapping[Phase, str], cut: Phase | None = None, killed: Phase | None = None
    ) -> CwError | None:
        """Take, and return what went wrong.

        :param faults: of the driver, from before each phase on.
        :param cut: before it the first node loses its coordinator.
        :param killed: before it somebody kills every cw-gpu.
        """
        self.faults("")
        try:
            self.take(faults, cut, killed)
        except CwError as error:
            return error
        return None

    def take(
        self, faults: Mapping[Phase, str] = {}, cut: Phase | None = None, killed: Phase | None = None
    ) -> None:
        """:raises CwError: as `cw-snapshot take` would."""
        self._journal.write_text("")
        wires = Wires(self._nodes)
        workers = [
            threading.Thread(target=self._work, args=(node, root.pid, wires.theirs[node]))
            for node, root in zip(self._nodes, self._roots, strict=True)
        ]
        for worker in workers:
            worker.start()
        barrier = Barrier(1, self._nodes, GPU_TAKE)
        limits = deadlines.take_phases(timedelta(seconds=60), gpu=True)
        conductor = PhaseDriver(barrier, wires, limits, lambda *_: None)

        def before(phase: Phase) -> None:
            if phase in faults:
                self.faults(faults[phase])
            if phase is cut:
                wires.cut(self._nodes[0])
            if phase is killed:
                kill_cw_gpu()

        try:
            done = conductor.run(before)
        except BaseException:
            wires.close()  # or the workers would wait for ever, and pytest could not exit
            raise
        if barrier.outcome is BarrierOutcome.DONE:
            wires.finish(durable=True)
        done.silent = conductor.wait_for_participants(timedelta(seconds=60))
        for worker in workers:
            worker.join()
        if barrier.outcome is not BarrierOutcome.DONE:
            raise failures.take_error(done)
        failures.raise_if_harmed(done, "that was taken")

    def _work(self, node: str, root: int, frames: FramedSocket) -> None:
        worker = OperationWorker(frames, BarrierParticipant(1, node, GPU_TAKE))
        nothing = partial(pytest.fail, "nothing is stored")
        place = OperationContext(
            Settings(), JobStore(self.folder), nothing, RefusingBroker(), worker.progress
        )
        work = Work(NodeTakeRequest("gpus", root=root, gpu=True), place)
        try:
            worker.run(work)
        except CwError as error:
            worker.refuse(Phase.PLAN, error)
        frames.close()

    def trains_on(self, ranks: Sequence[int]) -> None:
        """No step was lost or done twice, and more come."""
        seen = {rank: self.told(rank) for rank in ranks}
        eventually("all compute on", lambda: all(self.told(rank) > seen[rank] + 1 for rank in ranks))
        for rank in ranks:
            steps = fake_gpu.steps_of(self.log(), rank)
            assert steps == list(range(1, len(steps) + 1))

    def end(self) -> None:
        """Whoever holds a process must be gone before."""
        for pid in self.pids:
            fake_gpu.let_go(pid)
        for root in self._roots:
            if root.poll() is None:
                with suppress(tree.TreeGoneError):  # it has been killed, and ends just now
                    tree.kill(tree.find(root.pid).members)
            root.wait()


def kill_cw_gpu() -> None:
    """Those that this process has started."""
    for pid in procfs.children(os.getpid()):
        with suppress(procfs.ProcessGoneError, ProcessLookupError):
            if procfs.read_stat(pid).comm == "cw-gpu":
                os.kill(pid, signal.SIGKILL)


def lives(pid: int) -> bool:
    try:
        return not procfs.has_ended(pid)
    except procfs.ProcessGoneError:
        return False


def violations(journal: Sequence[str], ranks: int) -> list[str]:
    """What was asked of the driver when it must not be, in one take."""
    locked: set[str] = set()
    found = []
    for line in journal:
        call, rank, what = line.split(" ", 2)
        if what == "begin stopped":
            found.append(f"{line}: no call returns while the process is stopped")
        # A node that gives up unlocks its ranks again, and others may not know yet.
        if call == "checkpoint" and what == "begin" and len(locked) < ranks:
            found.append(f"{line}: not all have been locked")
        if what == "begin early":
            found.append(f"{line}: its memory is not back")
        if what == "0" and call == "lock":
            locked.add(rank)
    return found


@contextmanager
def installed(folder: Path, patch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The stand-in for the driver, a job for it, and limits for a driver that hangs. Yields
    the device file."""
    fake_gpu.build(folder)
    smi = folder / "nvidia-smi"
    smi.write_text(f"#!/bin/sh\necho {GPU}, Fake 1, 1024, 0, 1024, Disabled\n")
    smi.chmod(0o755)
    patch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    patch.setenv("CW_SNAPSHOT_LIBCUDA", str(folder / "libfakecuda.so"))
    patch.setenv("FAKE_CUDA_FAULTS", str(folder / "faults"))
    patch.setenv("FAKE_CUDA_JOURNAL", str(folder / "journal"))
    limit = timedelta(seconds=3)
    for name in ("PREPARE", "LOCK"):
        patch.setattr(gpu_take, name, limit)
    for module in (gpu_take, gpu_restore):
        patch.setattr(module, "gpu_copy_limit", lambda *_: limit)
    with fake_gpu.device(Path(f"/dev/nvidia-cw-{os.getpid()}")) as device:
        yield device


_LOST = re.compile(r"pid (\d+): (?!running$)")


def lost(error: CwError) -> set[int]:
    """Pids that an error tells as lost."""
    return {int(found[1]) for line in error.evidence if (found := _LOST.match(line))}
