"""What makes a resumed Trainer the same run: its arguments, and its position in the data."""

from __future__ import annotations

import dataclasses
import logging
import os
from collections.abc import Iterator, Mapping
from typing import Any

import torch
import xxhash
from transformers import TrainingArguments
from transformers.trainer_utils import has_length

from cw_snapshot.torch._runs import run_arguments
from cw_snapshot.torch._staging import bytes_of

_DEFINING_ARGUMENTS = (
    "num_train_epochs",
    "max_steps",
    "seed",
    "data_seed",
    "train_sampling_strategy",
    "dataloader_drop_last",
    "learning_rate",
    "lr_scheduler_type",
    "lr_scheduler_kwargs",
    "warmup_steps",
    "warmup_ratio",
    "optim",
    "optim_args",
    "weight_decay",
    "adam_beta1",
    "adam_beta2",
    "adam_epsilon",
    "max_grad_norm",
    "label_smoothing_factor",
    "neftune_noise_alpha",
    "bf16",
    "fp16",
)
"""The Trainer's arguments that decide what is learned. Those for logs, saves and the machine may change."""
_OPERATIONAL_WORDS = {"vllm", "port", "proc", "workers", "timeout", "log", "print", "eval", "offloading"}
"""In the name of a subclass's argument, these show that it does not define the run."""
_SAMPLED_ELEMENTS = 1024
_log = logging.getLogger("cw_snapshot")


def arguments_of(trainer: Any) -> dict[str, str]:
    """Return the arguments that define the run, as a checkpoint stores them."""
    args = trainer.args
    # As it was given: the working directory may differ from one start to the next.
    arguments: dict[str, object] = {"output_dir": os.path.normpath(args.output_dir)}
    arguments |= {name: getattr(args, name) for name in _DEFINING_ARGUMENTS if hasattr(args, name)}
    arguments["the total batch size"] = trainer.get_total_train_batch_size(args)
    if has_length(trainer.train_dataset):
        arguments["the length of train_dataset"] = len(trainer.train_dataset)
    # Add the fields that a subclass of TrainingArguments brings, as TRL's do.
    base_fields = {field.name for field in dataclasses.fields(TrainingArguments)}
    arguments |= {name: value for name, value in _settings(args).items() if name not in base_fields}
    for adapter, config in getattr(trainer.model, "peft_config", {}).items():
        arguments |= {f"{name} of the adapter {adapter}": value for name, value in _settings(config).items()}
    return run_arguments(arguments)


def _settings(config: Any) -> dict[str, object]:
    """Return numbers, switches and choices such as `loss_type`. Other text may be a path or a secret."""
    settings: dict[str, object] = {}
    for field in dataclasses.fields(config):
        setting = getattr(config, field.name, None)
        is_number_or_choice = isinstance(setting, int | float | None) or field.name.endswith("_type")
        if is_number_or_choice and _OPERATIONAL_WORDS.isdisjoint(field.name.split("_")):
            settings[field.name] = setting
    return settings


class LastBatchCheck:
    """Checks that the last batch which a resume skips is the last that the saved run trained on.

    The Trainer computes its position from the step's number, and trusts the data to come in the same order.
    """

    def __init__(self) -> None:
        self._step = -1
        self._sample: list[Any] = []
        self._expected: str | None = None
        self._label = ""
        self._is_next = False
        """Whether the loader's next batch is the one to compare."""

    def note(self, step: int, batch: Any) -> None:
        """Keep a sample of a step's last batch. Only a save hashes it, since that waits for the GPU."""
        self._step = step
        self._sample = _sample_of(batch)

    def digest_at(self, step: int) -> str | None:
        """Return the digest of this step's last batch.

        None for a save in the middle of a step, or if the Trainer fetches its batches in its own way.
        """
        return _digest(self._sample) if step == self._step else None

    def expect(self, digest: str, label: str) -> None:
        self._expected = digest
        self._label = label

    def batches_to_skip(self, trained: int) -> int:
        """Return how many batches the loader is to skip: one fewer if `compare` will consume the last."""
        self._is_next = self._expected is not None and trained > 0
        return trained - 1 if self._is_next else trained

    def compare(self, batches: Iterator[Any]) -> None:
        if not self._is_next:
            return
        self._is_next = False
        if _digest(_sample_of(next(batches, None))) != self._expected:
            _log.warning(
                "The data does not go on where %s in the repository stopped: the batch before that position "
                "is another now. Unless batches are changed at random as they are loaded, this epoch repeats "
                "some samples and leaves out others. Use the saved run's data, in a seeded order.",
                self._label,
            )


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        for child in value:
            yield from _leaves(child)
    elif type(value) is torch.Tensor:
        if value.layout is torch.strided and not value.is_nested:
            yield value
    elif isinstance(value, str | int):
        yield value


def _sample_of(batch: Any) -> list[Any]:
    """Return a small sample of a batch. Tokens, labels and text are preferred, since images and sound are
    usually augmented at random.
    """
    leaves = list(_leaves(batch))
    exact_leaves = [leaf for leaf in leaves if not (torch.is_tensor(leaf) and leaf.is_floating_point())]
    sample = []
    for leaf in exact_leaves or leaves:
        if torch.is_tensor(leaf):
            stride = leaf.numel() // _SAMPLED_ELEMENTS + 1
            # A copy, since a loss may mask its labels in place.
            sample.append(leaf.detach().flatten()[::stride].clone())
        else:
            sample.append(leaf)
    return sample


def _digest(sample: list[Any]) -> str:
    hasher = xxhash.xxh3_64()
    for leaf in sample:
        hasher.update(bytes_of(leaf.cpu()).data if torch.is_tensor(leaf) else ascii(leaf).encode())
    return hasher.hexdigest()
