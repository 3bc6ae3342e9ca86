"""The position in a data loader that accelerate has prepared, and how a new process gets back there.

Skipping batches is not enough for an exact resume. A loader draws its order from a random generator when the
epoch begins. accelerate also fetches one batch ahead, and a dataset or collator may draw random numbers for
that batch. So a position has the generators as they were at both moments. A resume begins the epoch again,
skips all but the last two batches, and fetches those again.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from accelerate import skip_first_batches
from accelerate.data_loader import DataLoaderShard, SeedableRandomSampler
from torch.utils.data import IterableDataset, RandomSampler

from cw_snapshot.errors import UsageError

_log = logging.getLogger("cw_snapshot")
_FETCHED_AGAIN = 2
_RESTART = "Pass restart_epoch=True to load_state, which begins the saved epoch again from its first batch."


class LoaderPosition(NamedTuple):
    """Stored as a plain tuple, so that a checkpoint does not name this class."""

    epoch: int = 0
    batches: int = 0
    """How many of the epoch's batches this rank has been given."""
    at_start: Any = None
    """`generator_states` when the epoch began."""
    before_fetch: Any = None
    """`generator_states` before the loader gave the last batch, and fetched the next."""
    loader_state: Any = None
    """A stateful loader's state before the batches that a resume fetches again."""


def host_random_state() -> tuple[Any, ...]:
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def set_host_random_state(state: tuple[Any, ...]) -> None:
    random.setstate(state[0])
    np.random.set_state(state[1])
    torch.set_rng_state(state[2])


def is_stateful(loader: Any) -> bool:
    return bool(getattr(loader, "use_stateful_dataloader", False))


def refuse_unknown_order(loader: Any) -> None:
    """Refuse a loader whose saved state would continue in another order."""
    sampler = _sampler_of(loader)
    if is_stateful(loader) and isinstance(sampler, RandomSampler) and not _is_seedable(loader):
        raise UsageError(
            what="The state of a stateful data loader lacks the order of a shuffled epoch. Pass "
            "use_seedable_sampler=True to accelerate's DataLoaderConfiguration."
        )


def has_begun_early(loader: Any) -> bool:
    """Return whether `prepare` has drawn the first epoch's order, before it put in the seedable sampler."""
    return is_stateful(loader) and loader.num_workers > 0 and _is_seedable(loader)


def own_generator_states(loader: Any) -> tuple[Any, ...]:
    """Return the seed of the loader's seedable sampler or None, and the states of the loader's generators."""
    seed = _sampler_of(loader).initial_seed if _is_seedable(loader) else None
    return seed, tuple(None if one is None else one.get_state() for one in _generators_of(loader))


def set_own_generator_states(loader: Any, states: tuple[Any, ...]) -> None:
    seed, generators = states
    if seed is not None and _is_seedable(loader):
        _sampler_of(loader).initial_seed = seed
    for generator, state in zip(_generators_of(loader), generators, strict=True):
        if generator is not None and state is not None:
            generator.set_state(state)


def generator_states(loader: Any) -> tuple[Any, ...]:
    """Return all from which the loader may draw random numbers in this process."""
    return host_random_state(), own_generator_states(loader)


def set_generator_states(loader: Any, states: tuple[Any, ...]) -> None:
    set_host_random_state(states[0])
    set_own_generator_states(loader, states[1])


class BatchSharding(NamedTuple):
    """How a loader divides its data into the ranks' batches."""

    ranks: int
    samples: int | None
    """The length of the dataset. None if the loader can't skip to a sample."""
    samples_per_batch: int | None
    """Of all ranks together."""
    shuffler: str

    @classmethod
    def of(cls, loader: Any, ranks: int) -> BatchSharding:
        shuffler = type(_sampler_of(loader)).__name__
        if _generators_of(loader)[1] is not None:
            shuffler += " with a generator"
        if not _can_skip(loader):
            return cls(ranks, None, loader.batch_size, shuffler)
        return cls(ranks, len(loader.dataset), getattr(loader, "total_batch_size", None), shuffler)


def moved(position: LoaderPosition, saved: BatchSharding, here: BatchSharding, loader: Any) -> LoaderPosition:
    """Return the position for a loader that may divide the data in another way than the saved one did."""
    if saved == here or not position.batches:
        return position
    if saved.shuffler != here.shuffler:
        raise UsageError(
            what=f"The saved epoch got its order from a {saved.shuffler}, and this loader has a "
            f"{here.shuffler}. {_RESTART} With use_seedable_sampler=True in accelerate's "
            "DataLoaderConfiguration, one process and several processes have the same order."
        )
    same_data = saved.samples is not None and saved.samples == here.samples
    if is_stateful(loader) or not (same_data and saved.samples_per_batch and here.samples_per_batch):
        raise UsageError(
            what=f"The position in the epoch was saved for {saved}, and does not fit {here}. {_RESTART}"
        )
    batches, repeated = divmod(position.batches * saved.samples_per_batch, here.samples_per_batch)
    if repeated:
        _log.warning("The batches have another size than at the save, so %d samples are repeated.", repeated)
    return position._replace(batches=min(batches, len(loader))) if batches else LoaderPosition(position.epoch)


class ResumableLoader:
    """Iterates over a loader's epochs, from a position on, and keeps that position.

    :param replay: whether a resume loads all of the epoch's earlier batches instead of skipping them.
    """

    def __init__(self, loader: Any, position: LoaderPosition, *, replay: bool) -> None:
        self.loader = loader
        self.position = position
        self._replay = replay
        self._recent_states: deque[Any] = deque(maxlen=_FETCHED_AGAIN + 1)
        if position.epoch or has_begun_early(loader):
            self._as_after_an_epoch()

    def batches(self) -> Iterator[Any]:
        """Yield the rest of the epoch."""
        loader = self.loader
        loader.set_epoch(self.position.epoch)
        if not self.position.batches:
            self._recent_states.clear()
            self._note_state()
            self.position = self.position._replace(at_start=generator_states(loader))
            batches = iter(loader)
        else:
            batches = self._resumed()
        before_fetch = generator_states(loader)
        for batch in batches:
            self._note_state()
            self.position = self.position._replace(
                batches=self.position.batches + 1,
                before_fetch=before_fetch,
                loader_state=self._recent_states[0],
            )
            yield batch
            before_fetch = generator_states(loader)

    def begin_epoch(self, epoch: int) -> None:
        """Move to the start of that epoch, unless the position is in that epoch."""
        if epoch != self.position.epoch:
            self.position = LoaderPosition(epoch, loader_state=self._state())

    def _resumed(self) -> Iterator[Any]:
        loader, position = self.loader, self.position
        at_save = generator_states(loader)
        skipped = max(position.batches - _FETCHED_AGAIN, 0)
        source = loader
        if skipped and position.loader_state is not None:
            loader.load_state_dict(position.loader_state)
        elif skipped and _can_skip(loader) and not (self._replay or is_stateful(loader)):
            source = skip_first_batches(loader, skipped)
            if loader.persistent_workers:
                _start_workers(loader)
                if position.epoch:
                    _start_workers(source)
                loader.set_epoch(position.epoch)
        else:
            skipped = 0
        self._recent_states.append(position.loader_state)
        set_generator_states(loader, position.at_start)
        batches: Iterator[Any] = iter(source)
        for count in range(skipped + 1, position.batches + 1):
            if count == position.batches and count > skipped + 1:
                set_host_random_state(position.before_fetch[0])
            if next(batches, self) is self:
                raise UsageError(
                    what=f"The loader ends before batch {position.batches}, the saved position. {_RESTART}"
                )
            self._note_state()
        set_generator_states(loader, at_save)
        return batches

    def _as_after_an_epoch(self) -> None:
        """Make the loader begin its next epoch as a loader does that has run before.

        Persistent workers draw their seed only once. A stateful loader has begun its first epoch already.
        """
        loader, position = self.loader, self.position
        states = generator_states(loader)
        if position.epoch and position.loader_state is not None and position.batches <= _FETCHED_AGAIN:
            loader.load_state_dict(position.loader_state)
        if loader.persistent_workers or is_stateful(loader):
            _start_workers(loader)
        set_generator_states(loader, states)

    def _note_state(self) -> None:
        self._recent_states.append(self._state())

    def _state(self) -> Any:
        # A loader that dispatches to several ranks gives a state that is ahead of its batches.
        is_exact = isinstance(self.loader, DataLoaderShard) or self.loader.state.num_processes == 1
        return self.loader.state_dict() if is_stateful(self.loader) and is_exact else None


def _start_workers(loader: Any) -> None:
    iter(loader.base_dataloader)


def _can_skip(loader: Any) -> bool:
    """Return whether `skip_first_batches` skips the loader's batches rightly, and without loading them."""
    has_indexes = not isinstance(loader.dataset, IterableDataset) and loader.batch_sampler is not None
    return has_indexes and isinstance(loader, DataLoaderShard)


def _sampler_of(loader: Any) -> Any:
    """Return the sampler of single indexes, below those that make and divide batches."""
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    while (inner := getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))) is not None:
        sampler = inner
    return sampler


def _is_seedable(loader: Any) -> bool:
    return isinstance(_sampler_of(loader), SeedableRandomSampler)


def _generators_of(loader: Any) -> list[torch.Generator | None]:
    # A seedable sampler seeds its generator anew in each epoch.
    of_sampler = None if _is_seedable(loader) else getattr(_sampler_of(loader), "generator", None)
    found = loader.generator, of_sampler, getattr(loader, "synchronized_generator", None)
    return [one if isinstance(one, torch.Generator) else None for one in found]
