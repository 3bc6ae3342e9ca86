"""What each rank stores for itself: its random generators and its position in the data.

A loader's *number* is its index among the prepared loaders.
"""

from __future__ import annotations

from typing import Any

import torch

from cw_snapshot._system.json_types import TypedDict
from cw_snapshot.errors import UsageError
from cw_snapshot.torch._accelerate import loaders
from cw_snapshot.torch._accelerate.loader_position import BatchSharding, LoaderPosition, moved
from cw_snapshot.torch._accelerate.state import PreparedObjects


class AccelerateRankValues(TypedDict):
    accumulated: int
    """`accelerator.step`."""
    random: tuple[Any, ...]
    devices: dict[str, torch.Tensor]
    """The state of the device's generator, by the device's type."""
    loaders: list[tuple[int, tuple[Any, ...], Any]]
    """Each loader's epoch, its generators, and its state if it is stateful."""
    position: tuple[int, tuple[Any, ...], tuple[Any, ...]] | None
    """For the loader of `epochs`: its number, and the fields of its `LoaderPosition` and `BatchSharding`."""


def capture_rank_values(
    accelerator: Any, prepared: PreparedObjects, epochs_position: tuple[int, LoaderPosition] | None
) -> AccelerateRankValues:
    device = accelerator.device
    epochs_loader_number, position = epochs_position or (None, LoaderPosition())
    for number, loader in enumerate(prepared.loaders):
        if number == epochs_loader_number:
            continue
        if loaders.has_begun_early(loader) and not loader.iteration:
            raise UsageError(
                what="A shuffled stateful data loader with workers can't repeat the order of its first "
                "epoch. Iterate over the loader with RepositoryCheckpointer.epochs."
            )

    values: AccelerateRankValues = {
        "accumulated": accelerator.step,
        "random": loaders.host_random_state(),
        "devices": {},
        "loaders": [
            (
                loader.iteration,
                loaders.own_generator_states(loader),
                loader.state_dict() if loaders.is_stateful(loader) else None,
            )
            for loader in prepared.loaders
        ],
        "position": None,
    }
    if device.type != "cpu":
        values["devices"] = {device.type: torch.get_device_module(device).get_rng_state(device)}
    if epochs_loader_number is not None:
        sharding = BatchSharding.of(prepared.loaders[epochs_loader_number], accelerator.num_processes)
        values["position"] = (epochs_loader_number, tuple(position), tuple(sharding))
    return values


def saved_position(
    prepared: PreparedObjects,
    rank_values: AccelerateRankValues,
    ranks: int,
    *,
    same_ranks: bool,
    restart_epoch: bool,
) -> tuple[int, LoaderPosition] | None:
    """Return the saved position for this run's loader. Refuse before anything is loaded."""
    for loader, (_, _, state) in zip(prepared.loaders, rank_values["loaders"], strict=True):
        if state is None:
            fits = not loaders.is_stateful(loader)
        else:
            fits = loaders.is_stateful(loader) and same_ranks
        if not (fits or restart_epoch):
            raise UsageError(
                what="The state of a stateful data loader fits only a stateful loader on the saved "
                "number of ranks. Pass restart_epoch=True to load_state, which leaves that state out."
            )
    if rank_values["position"] is None:
        return None
    number, position_fields, sharding_fields = rank_values["position"]
    position = LoaderPosition(*position_fields)
    if restart_epoch:
        return number, LoaderPosition(epoch=position.epoch)
    loader = prepared.loaders[number]
    current_sharding = BatchSharding.of(loader, ranks)
    return number, moved(position, BatchSharding(*sharding_fields), current_sharding, loader)


def restore_loaders(
    prepared: PreparedObjects,
    saved_loaders: list[Any],
    epochs_loader_number: int | None,
    *,
    restart_epoch: bool,
) -> None:
    """Give each prepared loader its saved epoch, generators and state."""
    for number, (loader, saved_loader) in enumerate(zip(prepared.loaders, saved_loaders, strict=True)):
        epoch, generators, state = saved_loader
        loader.set_epoch(epoch)
        loaders.set_own_generator_states(loader, generators)
        if number == epochs_loader_number:  # `epochs` moves this loader to its position
            continue
        if state is not None and not restart_epoch:
            loader.load_state_dict(state)
