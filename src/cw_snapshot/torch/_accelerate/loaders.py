"""Inspects a data loader that accelerate has prepared, and reads and sets its random generators.

`loader_position.py` explains stateful loaders and seedable samplers.
"""

from __future__ import annotations

import random
import struct
from typing import Any

import numpy as np
import torch
from accelerate.data_loader import DataLoaderShard, SeedableRandomSampler
from torch.utils.data import IterableDataset, RandomSampler

from cw_snapshot.errors import UsageError


def host_random_state() -> tuple[Any, ...]:
    """Return the states of the global generators of Python, numpy and torch."""
    version, words, gaussian = random.getstate()
    # A save encodes several of these states while the training waits, and bytes take it far less time.
    packed = struct.pack(f"<{len(words)}I", *words)
    return (version, packed, gaussian), np.random.get_state(), torch.get_rng_state()


def set_host_random_state(state: tuple[Any, ...]) -> None:
    python_state, numpy_state, torch_state = state
    version, words, gaussian = python_state
    if isinstance(words, bytes):  # release a357bd17 stored a tuple
        words = struct.unpack(f"<{len(words) // 4}I", words)
    random.setstate((version, words, gaussian))
    np.random.set_state(numpy_state)
    torch.set_rng_state(torch_state)


def is_stateful(loader: Any) -> bool:
    return bool(getattr(loader, "use_stateful_dataloader", False))


def length_of(data: Any) -> int | None:
    """Return the length of a dataset or loader. None for a stream that has none."""
    try:
        return len(data)
    except (TypeError, NotImplementedError):
        return None


def total_batch_size(loader: Any) -> int | None:
    """Return the samples in all ranks' batches together. None if accelerate can't tell."""
    try:
        return int(loader.total_batch_size)
    except (AttributeError, TypeError):
        return None


def refuse_unknown_order(loader: Any) -> None:
    """Refuse a loader whose saved state would continue in another order."""
    sampler = sampler_of(loader)
    if not is_stateful(loader):
        return
    if isinstance(sampler, RandomSampler) and not _is_seedable(loader):
        raise UsageError(
            what="The state of a stateful data loader lacks the order of a shuffled epoch. Pass "
            "use_seedable_sampler=True to accelerate's DataLoaderConfiguration."
        )


def has_begun_early(loader: Any) -> bool:
    """Return whether `prepare` has drawn the first epoch's order, before it put in the seedable sampler."""
    return is_stateful(loader) and loader.num_workers > 0 and _is_seedable(loader)


def own_generator_states(loader: Any) -> tuple[Any, ...]:
    """Return the seed of the loader's seedable sampler or None, and the states of the loader's generators."""
    seed = sampler_of(loader).initial_seed if _is_seedable(loader) else None
    return seed, tuple(
        None if generator is None else generator.get_state() for generator in generators_of(loader)
    )


def set_own_generator_states(loader: Any, states: tuple[Any, ...]) -> None:
    seed, generators = states
    if seed is not None and _is_seedable(loader):
        sampler_of(loader).initial_seed = seed
    for generator, state in zip(generators_of(loader), generators, strict=True):
        if generator is not None and state is not None:
            generator.set_state(state)


def generator_states(loader: Any) -> tuple[Any, ...]:
    """Return the states of all generators from which the loader may draw in this process."""
    return host_random_state(), own_generator_states(loader)


def set_generator_states(loader: Any, states: tuple[Any, ...]) -> None:
    host_state, loader_states = states
    set_host_random_state(host_state)
    set_own_generator_states(loader, loader_states)


def can_skip(loader: Any) -> bool:
    """Return whether `skip_first_batches` skips the loader's batches rightly, and without loading them."""
    has_indexes = not isinstance(loader.dataset, IterableDataset) and loader.batch_sampler is not None
    return has_indexes and isinstance(loader, DataLoaderShard)


def sampler_of(loader: Any) -> Any:
    """Return the sampler of single indexes, below those that make and divide batches."""
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    while True:
        inner = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))
        if inner is None:
            return sampler
        sampler = inner


def _is_seedable(loader: Any) -> bool:
    return isinstance(sampler_of(loader), SeedableRandomSampler)


def generators_of(loader: Any) -> list[torch.Generator | None]:
    """Return the generators of the loader, of its sampler and of accelerate, with None for a missing one."""
    # A seedable sampler seeds its generator anew in each epoch.
    sampler_generator = None if _is_seedable(loader) else getattr(sampler_of(loader), "generator", None)
    candidates = loader.generator, sampler_generator, getattr(loader, "synchronized_generator", None)
    return [candidate if isinstance(candidate, torch.Generator) else None for candidate in candidates]
