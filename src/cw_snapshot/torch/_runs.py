"""Tells a resumed run from another run that was given the same name in the repository.

A framework keeps runs apart by their output folders. A hyperparameter sweep changes that folder for each run,
and its author easily forgets to change the name in the repository too.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from enum import Enum
from numbers import Real
from typing import Any

from cw_snapshot.tensors.errors import OtherRunError

_log = logging.getLogger("cw_snapshot")


def run_arguments(arguments: Mapping[str, object]) -> dict[str, str]:
    """Return the arguments that define a run as they are stored: as text that is equal in each process."""
    return {name: _text(value) for name, value in arguments.items()}


def optimizer_arguments(optimizers: Iterable[Any]) -> dict[str, object]:
    """Return what the optimizers were made with. Their groups have the values of the current step instead."""
    arguments: dict[str, object] = {}
    for number, optimizer in enumerate(optimizers):
        arguments[f"optimizers.{number}"] = type(optimizer).__name__
        defaults = getattr(optimizer, "defaults", {})
        for name in ("lr", "weight_decay", "betas", "eps", "momentum"):
            arguments[f"optimizers.{number}.{name}"] = defaults.get(name)
        # A group may have its own learning rate. A scheduler saves it as `initial_lr` before changing it.
        for group_number, group in enumerate(optimizer.param_groups):
            if "initial_lr" in group:
                arguments[f"optimizers.{number}.groups.{group_number}.initial_lr"] = group["initial_lr"]
    return arguments


def check_resume(
    name: str,
    label: str,
    id_: str,
    step: int,
    *,
    saved: Mapping[str, str] | None,
    current: Mapping[str, str],
    is_finished: bool,
    is_main: bool,
) -> None:
    """Log which checkpoint is resumed, and warn if other arguments have made it.

    :param saved: None for a checkpoint of a release that stored no arguments.
    :param is_finished: this run would train no step after the checkpoint's.
    :param is_main: whether this rank is the one that logs.
    :raises OtherRunError: the run would end at once, with another run's model.
    """
    checkpoint = f"{label} of {name} ({id_})"
    # An argument that only one side has comes from another version of a library.
    differences = [
        f"{argument} was {saved_text} and is {current[argument]}"
        for argument, saved_text in (saved or {}).items()
        if current.get(argument, saved_text) != saved_text
    ]
    if differences and is_finished:
        raise OtherRunError(which=checkpoint, differences="; ".join(differences))
    if not is_main:
        return
    # Without a handler Python shows only warnings, and most training scripts set up none.
    level = logging.INFO if _log.hasHandlers() else logging.WARNING
    _log.log(
        level,
        "Resuming %s at step %d.%s",
        checkpoint,
        step,
        " No step is left to train." if is_finished else "",
    )
    if differences:
        _log.warning(
            "This run resumes %s, which was saved with other arguments: %s. The optimizer goes on with its "
            "saved settings, and new checkpoints replace that run's. If it is meant to be a new run, "
            "give it a name of its own in the repository.",
            checkpoint,
            "; ".join(differences),
        )


def _text(value: object) -> str:
    if isinstance(value, Enum):
        return _text(value.value)
    if isinstance(value, str):
        return repr(value)
    if value is None or isinstance(value, Real):
        # An argument parser gives 3.0 where a script has 3.
        return str(value).removesuffix(".0")
    if isinstance(value, Mapping):
        return "{" + ", ".join(sorted(f"{key}: {_text(member)}" for key, member in value.items())) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_text, value)) + "]"
    return type(value).__name__  # its repr may have an address
