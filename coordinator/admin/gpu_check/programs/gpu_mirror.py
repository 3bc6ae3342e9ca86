"""Checks and times the mirror's copies of a GPU's tensors: gpu_mirror.py MIB

After a step, the mirror (docs/internals/mirror.md) copies a rank's training state into a slot, which is a
file in shared memory. Such a copy is a version. The slot gets a stamp with the rank and the step once the
version is complete. The mirror then tells the node's agent the slot's index, and the agent confirms the
version by sending its stamp back.

The checks hold up a CUDA stream with a `StreamGate`, to see what waits for what. A gate opens by itself after
a timeout. So if `gate.opened` is true before we have opened it, the host has waited for that stream.

It prints its figures as JSON. It only copies, so that it also runs on the stand-in for CUDA, which has no
kernels.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import threading
import time
from statistics import median
from typing import Any

import torch
from stream_gate import StreamGate  # type: ignore[import-not-found]

from cw_snapshot.same_step.answers import HookMirrorStatus
from cw_snapshot.same_step.mirror.rank_mirror import RankMirror
from cw_snapshot.same_step.plan import UNWATCHED_STEPS
from cw_snapshot.same_step.rescue import read_offsets
from cw_snapshot.same_step.slot import VersionStamp, read_stamp
from cw_snapshot.same_step.state import devices
from cw_snapshot.same_step.state.training_state import TrainingState

PARAMETERS = 128
ROUNDS = 5
HELD_SECONDS = 0.2


class MirroredRank:
    """A rank whose tensors are filled with its step modulo 3. This process also plays the node's agent."""

    def __init__(self, mib: int) -> None:
        self.step = UNWATCHED_STEPS
        # Each parameter has a weight and a moment, of 4 bytes an element.
        elements = (mib << 20) // 8 // PARAMETERS
        # In pinned memory, so that queueing an update never waits for the GPU.
        self._values = [torch.full((elements,), float(number)).pin_memory() for number in range(3)]
        weights = [self._values[0].cuda() for _ in range(PARAMETERS)]
        optimizer = torch.optim.Optimizer(weights, {})
        for weight in weights:
            optimizer.state[weight] = {"moment": self._values[0].cuda(), "step": torch.zeros(())}
        self.tensors = [*weights, *(optimizer.state[weight]["moment"] for weight in weights)]

        self.state = TrainingState()
        self.state.optimizers.append(optimizer)
        self.state.taint()  # finds the optimizer's tensors, and marks them as training state
        self.mirror = RankMirror(self.state)
        self.end_step()

        self._slots = [os.memfd_create("slot") for _ in range(2)]
        for slot in self._slots:
            os.posix_fallocate(slot, 0, self.status["slot_bytes"])
        self._channel, ranks_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.settimeout(60)
        with ranks_end:
            self.mirror.attach(ranks_end.fileno(), self._slots)

    @property
    def status(self) -> HookMirrorStatus:
        return self.mirror.status(self.step, (0, ""))

    @property
    def is_stamped(self) -> bool:
        return VersionStamp(0, self.step, 1) in map(read_stamp, self._slots)

    def update(self) -> None:
        """Queue the next step's writes. The last tensor is first, since the mirror copies it last."""
        self.step += 1
        for tensor in reversed(self.tensors):
            tensor.copy_(self._values[self.step % 3], non_blocking=True)

    def end_step(self) -> None:
        """Tell the mirror that the step has ended, so that it begins to copy a version if it can."""
        self.mirror.end_step(VersionStamp(0, self.step, 1), self.mirror.vote(), overlap=True)

    def acknowledge(self) -> int:
        """Wait for a version, and confirm it as the node that keeps its copy would. Return its slot."""
        slot_index = self._channel.recv(1)[0]
        slot = self._slots[slot_index]
        stamp = read_stamp(slot)
        assert stamp, "a slot without a stamp was announced"
        self._channel.send(stamp.pack())
        return slot

    def check(self, slot: int, step: int) -> None:
        """Install a version as a replay does, and compare it with the state after `step`."""
        # Overwrite the tensors first, so that only the load can make them right.
        for tensor in self.tensors:
            tensor.copy_(self._values[(step + 1) % 3])
        with os.fdopen(os.dup(slot), "rb") as file:
            self.state.load([(file, offset) for offset in read_offsets(file)], [], checksums=False)
        is_whole = all(torch.equal(tensor.cpu(), self._values[step % 3]) for tensor in self.tensors)
        assert is_whole, f"the version of step {step} is torn"


def hold_copies() -> Any:
    """Hold up the stream on which the mirror copies, and return the gate."""
    with torch.cuda.stream(devices.copy_stream(torch.device("cuda", torch.cuda.current_device()))):
        return StreamGate()


def check_copy_follows_update(rank: MirroredRank) -> None:
    gate = StreamGate()
    rank.update()
    rank.end_step()
    assert not gate.opened, "the version made the host wait for the GPU"
    time.sleep(HELD_SECONDS)
    assert not rank.is_stamped, "the version did not wait for the update"
    gate.open()
    rank.check(rank.acknowledge(), rank.step)


def check_only_update_waits(rank: MirroredRank) -> None:
    rank.update()
    torch.cuda.synchronize()
    gate = hold_copies()
    rank.end_step()
    torch.cuda.current_stream().synchronize()
    assert not gate.opened, "the next forward pass would wait for the copy"
    threading.Timer(HELD_SECONDS, gate.open).start()
    rank.state.await_copy()
    assert gate.opened, "the next update did not wait for the copy"
    rank.update()
    rank.check(rank.acknowledge(), rank.step - 1)


def check_rescue_does_not_hang(rank: MirroredRank) -> None:
    """A recovery stops the mirror to rescue the rank's state. That must work while a copy is stuck."""
    gate = StreamGate()  # as a collective with a dead rank
    rank.update()
    rank.end_step()
    rank.mirror.stop()
    assert not gate.opened, "a rescue waited for a copy that hangs"
    gate.open()


def time_version(rank: MirroredRank) -> tuple[float, float, float]:
    """Return the seconds of the host's stall, of reading one value during the copy, and of the whole copy."""
    rank.update()
    torch.cuda.synchronize()
    started_at = time.perf_counter()
    rank.end_step()
    queued_at = time.perf_counter()
    rank.tensors[0][0].item()  # as a script reads its loss, by the same copy engine
    read_at = time.perf_counter()
    rank.acknowledge()
    return queued_at - started_at, read_at - queued_at, time.perf_counter() - started_at


def main() -> None:
    rank = MirroredRank(int(sys.argv[1]))
    assert rank.status["pinned"], "the driver has refused to pin the slots"
    timings = [time_version(rank) for _ in range(ROUNDS)]
    stall, read, copy = map(median, zip(*timings))

    check_copy_follows_update(rank)
    check_only_update_waits(rank)
    check_rescue_does_not_hang(rank)
    rank.mirror.detach()
    size = sum(tensor.nbytes for tensor in rank.tensors)
    figures = {"stall_seconds": stall, "read_seconds": read, "copy_gb_s": size / copy / 1e9}
    print(json.dumps({"version_bytes": size, **{name: round(figure, 4) for name, figure in figures.items()}}))


if __name__ == "__main__":
    main()
