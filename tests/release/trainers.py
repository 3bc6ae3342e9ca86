"""Uses this interpreter's adapters for the Hugging Face Trainer and accelerate, in the working directory.

trainers.py write    trains halfway and saves; also stores values that name a class, and imports a file
trainers.py read     resumes each training, and compares its end with that of an undisturbed one
"""

from __future__ import annotations

import enum
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed.checkpoint as dcp
from accelerate import Accelerator
from transformers import Trainer, TrainingArguments

from cw_snapshot.torch import Reader, Writer, export_checkpoint, import_checkpoint, init_repository
from cw_snapshot.torch.accelerate import RepositoryCheckpointer
from cw_snapshot.torch.transformers import TrainerCheckpoints

REPOSITORY = Path("repository")
STEPS = 6
HALFWAY = 3
SAMPLES = [{"row": torch.arange(4.0) - number} for number in range(STEPS)]


class Model(torch.nn.Module):
    """Made by arithmetic: a random generator may give other numbers in another version of torch."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.arange(4.0))
        self.steps_here = 0

    def forward(self, row: torch.Tensor) -> dict[str, torch.Tensor]:
        self.steps_here += 1
        return {"loss": (row @ self.weight - 1).square().mean()}


class OrderedTrainer(Trainer):
    def _get_train_sampler(self, *_: object) -> range:
        return range(STEPS)


def with_trainer(name: str, steps: int) -> Model:
    arguments = TrainingArguments(
        name,
        max_steps=steps,
        save_steps=HALFWAY,
        per_device_train_batch_size=1,
        learning_rate=0.1,
        lr_scheduler_type="constant",
        use_cpu=True,
        report_to=[],
    )
    trainer = OrderedTrainer(Model(), arguments, train_dataset=SAMPLES)
    checkpoints = TrainerCheckpoints(trainer, REPOSITORY, name)
    trainer.train(resume_from_checkpoint=checkpoints.latest())
    return trainer.model


def with_accelerate(name: str, steps: int) -> Model:
    accelerator = Accelerator(cpu=True)
    model = accelerator.prepare(Model())
    optimizer = accelerator.prepare(torch.optim.AdamW(model.parameters(), lr=0.1))
    loader = accelerator.prepare(torch.utils.data.DataLoader(SAMPLES))
    checkpoints = RepositoryCheckpointer(accelerator, REPOSITORY, name)
    for batch in (batch for _, batches in checkpoints.epochs(loader, 1) for batch in batches):
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if checkpoints.step == steps:
            checkpoints.save_state()
            break
    checkpoints.wait()
    return model


TRAININGS = {"trainer": with_trainer, "accelerate": with_accelerate}


class Parts(enum.Flag):
    MODEL = 1
    DATA = 2


class Point(NamedTuple):
    x: int
    y: bytes


@dataclass
class Progress:
    parts: Parts


class Quantized(torch.Tensor):
    """A subclass that wraps a tensor, as the state of an 8-bit optimizer does."""

    @staticmethod
    def __new__(cls, codes: torch.Tensor) -> Any:
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes: torch.Tensor) -> None:
        self.codes = codes

    def __tensor_flatten__(self) -> Any:
        return ["codes"], {"signed": True}

    @staticmethod
    def __tensor_unflatten__(inner: Any, *_: object) -> Any:
        return Quantized(inner["codes"])

    @classmethod
    def __torch_dispatch__(cls, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(args[0].codes, *args[1:])
        return cls(result) if isinstance(result, torch.Tensor) else result


VALUES = (Parts.DATA, Point(1, b"y"), Progress(Parts.MODEL | Parts.DATA))
CODES = torch.arange(8, dtype=torch.int8)
IMPORTED = {"model": Model().state_dict(), "groups": [{"step": 7}]}


def write() -> None:
    init_repository(REPOSITORY)
    for name, train in TRAININGS.items():
        train(name, HALFWAY)
    with Writer(REPOSITORY, "values") as writer:
        dcp.save({"values": VALUES, "moment": Quantized(CODES)}, storage_writer=writer, no_dist=True)
    torch.save(IMPORTED, "imported.pt")
    import_checkpoint(REPOSITORY, "imported", "imported.pt")
    Path("imported.pt").unlink()


def read() -> None:
    for name, train in TRAININGS.items():
        resumed = train(name, STEPS)
        assert resumed.steps_here == STEPS - HALFWAY, name
        # The first half may have been computed by another processor, which rounds differently.
        torch.testing.assert_close(resumed.weight, train(f"undisturbed-{name}", STEPS).weight)
    loaded = {"values": (), "moment": Quantized(torch.zeros_like(CODES))}
    dcp.load(loaded, storage_reader=Reader(REPOSITORY, "values"), no_dist=True)
    assert repr(loaded["values"]) == repr(VALUES)
    assert loaded["moment"].codes.equal(CODES)
    export_checkpoint(REPOSITORY, "imported", "exported.pt", to="torch")
    assert repr(torch.load("exported.pt")) == repr(IMPORTED)


if __name__ == "__main__":
    {"write": write, "read": read}[sys.argv[1]]()
