"""Saves tensors of a GPU while its stream is held up, and loads them: gpu_checkpoint.py NEW_FOLDER

It only copies, so that it also runs on the stand-in for CUDA, which has no kernels.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

import torch
import torch.distributed.checkpoint as dcp
from stream_gate import StreamGate  # type: ignore[import-not-found]

from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.torch import Reader, Writer
from cw_snapshot.torch._saves import saves

TENSORS = 16
ELEMENTS = 1 << 18
NAME = "gpu.checkpoints"


class StepNumberOptimizer(torch.optim.Optimizer):  # type: ignore[misc]
    """Sets all weights to the number of the step.

    It begins with the last weight. A save copies that one last, so a step that overtakes the save tears it.
    """

    def __init__(self, weights: list[torch.Tensor], numbers: Iterable[torch.Tensor]) -> None:
        super().__init__(weights, {})
        self.numbers = iter(numbers)

    def step(self) -> None:
        number = next(self.numbers)
        for weight in reversed(self.param_groups[0]["params"]):
            weight.copy_(number)


def filled(number: int, device: str) -> torch.Tensor:
    return torch.full((ELEMENTS,), float(number)).to(device)


def main() -> None:
    repository = Repository.init(open_backend(sys.argv[1], create=True))
    for defer in (False, True):
        check(Writer(repository, NAME, defer=defer), Reader(repository, NAME))
    print("ok")


def check(writer: Writer, reader: Reader) -> None:
    numbers = [filled(number, "cuda") for number in range(4)]
    weights = [filled(0, "cuda") for _ in range(TENSORS)]
    statistics = filled(0, "cuda")
    optimizer = StepNumberOptimizer(weights, numbers[1:])
    state = {"weights": weights, "statistics": statistics, "host": torch.ones(3), "empty": statistics[:0]}

    optimizer.step()
    dcp.async_save(state, storage_writer=writer, checkpoint_id="first").result()
    staging_memory = saves().staging._memory
    assert torch.from_numpy(staging_memory).is_pinned()

    # While the stream is held up, queue a step, a save and further changes. The save must see only that step.
    gate = StreamGate()
    optimizer.step()
    pending_save = dcp.async_save(state, storage_writer=writer, checkpoint_id="held up")
    statistics.copy_(numbers[3])
    optimizer.step()
    assert not gate.opened, "saving the checkpoint made the host wait for the GPU"
    assert not pending_save.done()
    gate.open()
    pending_save.result()
    dcp.save(state, storage_writer=writer, checkpoint_id="last")
    assert saves().staging._memory is staging_memory

    # Each checkpoint, with the values that the weights and the statistics had when it was saved.
    for label, weight, statistic in (("first", 1, 0), ("held up", 2, 0), ("last", 3, 3)):
        dcp.load(state, storage_reader=reader, checkpoint_id=label)
        assert all(torch.equal(tensor.cpu(), filled(weight, "cpu")) for tensor in weights), f"{label} is torn"
        assert torch.equal(statistics.cpu(), filled(statistic, "cpu")), f"{label} is torn"
    writer.close()


if __name__ == "__main__":
    main()
