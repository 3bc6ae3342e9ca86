"""The position in a data loader that accelerate has prepared, and how a new process gets back there.

Skipping batches is not enough for an exact resume. A loader draws its order from a random generator when the
epoch begins. accelerate also fetches one batch ahead, and a dataset or collator may draw random numbers for
that batch. So a position has the generators as they were at both moments. A resume begins the epoch again,
skips all but the last three batches, and fetches those again. The last of them is then drawn with the saved
run's random numbers too, and is compared with its digest.

A *stateful* loader (`use_stateful_dataloader`) has a `state_dict`, and skips by loading that. Another loader
skips with `skip_first_batches` if it can, and otherwise fetches all earlier batches again. A *seedable*
sampler (`use_seedable_sampler`) derives each epoch's order from a seed.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from accelerate import skip_first_batches
from accelerate.data_loader import DataLoaderShard

from cw_snapshot.errors import UsageError
from cw_snapshot.torch._accelerate.batch_digest import BatchDigest, BatchFields
from cw_snapshot.torch._accelerate.loaders import (
    can_skip,
    generator_states,
    generators_of,
    has_begun_early,
    is_stateful,
    length_of,
    sampler_of,
    set_generator_states,
    set_host_random_state,
    total_batch_size,
)

_log = logging.getLogger("cw_snapshot")
_FETCHED_AGAIN = 3
_EXHAUSTED = object()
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
    before_previous_fetch: Any = None
    """`before_fetch` of the batch before, which is when the last batch was fetched."""
    digest: BatchDigest | None = None
    """The digest of the last batch. None if a resume has nothing to compare."""

    def skippable_batches(self) -> int:
        """Return how many batches a resume need not fetch again. `loader_state` is the state behind them."""
        # Release a357bd17 stored no `before_previous_fetch`, and fetched one batch less.
        fetched_again = _FETCHED_AGAIN - 1 if self.before_previous_fetch is None else _FETCHED_AGAIN
        return max(self.batches - fetched_again, 0)


class BatchSharding(NamedTuple):
    """How a loader divides its data into the ranks' batches."""

    ranks: int
    samples: int | None
    """The length of the dataset. None if the loader can't skip to a sample."""
    samples_per_batch: int | None
    """Of all ranks together."""
    shuffler: str
    """Describes the sampler that orders the data."""

    @classmethod
    def of(cls, loader: Any, ranks: int) -> BatchSharding:
        shuffler = type(sampler_of(loader)).__name__
        _, sampler_generator, _ = generators_of(loader)
        if sampler_generator is not None:
            shuffler += " with a generator"
        if not can_skip(loader):
            return cls(ranks, None, loader.batch_size, shuffler)
        return cls(ranks, len(loader.dataset), total_batch_size(loader), shuffler)


def moved(
    position: LoaderPosition, saved: BatchSharding, current: BatchSharding, loader: Any
) -> LoaderPosition:
    """Return the position for a loader that may divide the data in another way than the saved one did."""
    if saved == current or not position.batches:
        return position
    if saved.shuffler != current.shuffler:
        raise UsageError(
            what=f"The saved epoch got its order from a {saved.shuffler}, and this loader has a "
            f"{current.shuffler}. {_RESTART} With use_seedable_sampler=True in accelerate's "
            "DataLoaderConfiguration, one process and several processes have the same order."
        )

    # The position is converted by counting samples. A stateful loader's own state can't be converted.
    same_data = saved.samples is not None and saved.samples == current.samples
    saved_batch_size = saved.samples_per_batch or 0
    current_batch_size = current.samples_per_batch or 0
    can_count_samples = same_data and saved_batch_size != 0 and current_batch_size != 0
    if is_stateful(loader) or not can_count_samples:
        raise UsageError(
            what=f"The position in the epoch was saved for {saved}, and does not fit {current}. {_RESTART}"
        )
    batches, repeated_samples = divmod(position.batches * saved_batch_size, current_batch_size)
    if repeated_samples:
        _log.warning(
            "The batches have another size than at the save, so %d samples are repeated.", repeated_samples
        )
    if not batches:
        return LoaderPosition(position.epoch)
    return position._replace(batches=min(batches, len(loader)), digest=None)


class ResumableLoader:
    """Iterates over a loader's epochs, from a position on, and keeps that position.

    :param replay: whether a resume loads all of the epoch's earlier batches instead of skipping them.
    """

    def __init__(self, loader: Any, position: LoaderPosition, *, replay: bool) -> None:
        self.loader = loader
        self.position = position
        self._replay = replay
        self._last_batch: BatchFields | None = None
        self._recent_loader_states: deque[Any] = deque(maxlen=_FETCHED_AGAIN + 1)
        """A stateful loader's last states. The oldest is the one from which a resume begins."""
        if position.epoch or has_begun_early(loader):
            self._warm_up_loader()

    def batches(self) -> Iterator[Any]:
        """Yield the rest of the epoch."""
        loader = self.loader
        loader.set_epoch(self.position.epoch)
        is_within_epoch = self.position.batches != 0
        if is_within_epoch:
            batches = self._resume_epoch()
        else:
            self._recent_loader_states.clear()
            self._note_loader_state()
            self.position = self.position._replace(at_start=generator_states(loader))
            batches = iter(loader)
        before_fetch = generator_states(loader)
        for batch in batches:
            self._note_loader_state()
            self.position = self.position._replace(
                batches=self.position.batches + 1,
                before_fetch=before_fetch,
                loader_state=self._recent_loader_states[0],
                before_previous_fetch=self.position.before_fetch,
            )
            self._last_batch = BatchFields(batch)
            yield batch
            before_fetch = generator_states(loader)

    def begin_epoch(self, epoch: int) -> None:
        """Move to the start of that epoch, unless the position is in that epoch."""
        if epoch != self.position.epoch:
            self.position = LoaderPosition(epoch, loader_state=self._loader_state())
            self._last_batch = None

    def position_to_save(self) -> LoaderPosition:
        """Return the position with the digest of its last batch."""
        if self._last_batch is None:
            return self.position
        return self.position._replace(digest=self._last_batch.digest())

    def has_finished(self, epochs: int) -> bool:
        """Return whether no batch is left of so many epochs, as far as the loader's length tells."""
        if self.position.epoch != epochs - 1:
            return self.position.epoch >= epochs
        states = generator_states(self.loader)  # to tell its length, a sampler may draw its batches
        length = length_of(self.loader)
        set_generator_states(self.loader, states)
        return self.position.batches == length

    def _resume_epoch(self) -> Iterator[Any]:
        """Begin the saved epoch again, and return its iterator once that is at the saved position."""
        loader = self.loader
        position = self.position
        states_at_save = generator_states(loader)

        source, skipped = self._skip_early_batches()

        # Fetch the other batches again, the last ones with the saved run's random numbers.
        self._recent_loader_states.append(position.loader_state)
        set_generator_states(loader, position.at_start)
        batches: Iterator[Any] = iter(source)
        states_before_batch = {
            position.batches - 1: position.before_previous_fetch,
            position.batches: position.before_fetch,
        }
        for batch_number in range(skipped + 1, position.batches + 1):
            # The first fetch draws the epoch's order, from the generators of the epoch's start.
            is_first_fetch = batch_number == skipped + 1
            if states_before_batch.get(batch_number) and not is_first_fetch:
                host_state, _ = states_before_batch[batch_number]
                set_host_random_state(host_state)
            batch = next(batches, _EXHAUSTED)
            if batch is _EXHAUSTED:
                raise UsageError(
                    what=f"The loader ends before batch {position.batches}, the saved position. {_RESTART}"
                )
            self._note_loader_state()

        set_generator_states(loader, states_at_save)
        self._check_last_batch(batch, has_skipped=skipped > 0)
        return batches

    def _skip_early_batches(self) -> tuple[Any, int]:
        """Skip batches without loading them, if possible. Return the loader to go on with, and how many."""
        loader = self.loader
        position = self.position
        skippable = position.skippable_batches()
        if not skippable:
            return loader, 0
        if position.loader_state is not None:
            loader.load_state_dict(position.loader_state)
            return loader, skippable
        if not self._may_skip_batches():
            return loader, 0

        skipping_loader = skip_first_batches(loader, skippable)
        # Before accelerate 1.15 the new loader is in epoch 0, and would set the sampler back to that.
        skipping_loader.set_epoch(position.epoch)
        # Persistent workers draw their seed when they first start. Where the saved run had started them
        # already, start them now, before the caller sets the generators back.
        if loader.persistent_workers:
            _start_workers(loader)
            if position.epoch:
                _start_workers(skipping_loader)
            loader.set_epoch(position.epoch)
        return skipping_loader, skippable

    def _may_skip_batches(self) -> bool:
        return can_skip(self.loader) and not self._replay and not is_stateful(self.loader)

    def _check_last_batch(self, batch: Any, *, has_skipped: bool) -> None:
        """Warn if the batch is not the one that the saved run had last.

        This does not refuse: a dataset may augment the right samples with a generator that we can't see.
        """
        position = self.position
        where = f"batch {position.batches} of epoch {position.epoch}"
        if not position.digest:
            _log.info("The data goes on after %s, unchecked: there is no digest of that batch.", where)
            return
        has_other_noise = self.loader.num_workers > 0 and (has_skipped or self.loader.persistent_workers)
        differences = BatchFields(batch).differences(position.digest, has_other_noise=has_other_noise)
        if differences:
            _log.warning(
                "The data may not go on where it stopped: %s is not as in the saved run, in %s. If the data "
                "or its order has changed, this epoch repeats some samples and leaves out others. Fix: seed "
                "the dataset and its sampler, or pass restart_epoch=True to load_state. If the loader's "
                "workers draw random numbers, pass replay=True to epochs.",
                where,
                ", ".join(differences[:5]),
            )

    def _warm_up_loader(self) -> None:
        """Make the loader begin its next epoch as a loader does that has run before.

        Persistent workers draw their seed only once. A stateful loader has begun its first epoch already.
        """
        loader = self.loader
        position = self.position
        states = generator_states(loader)
        has_state_of_later_epoch = position.epoch > 0 and position.loader_state is not None
        # If there are batches to skip, `_resume_epoch` loads that state instead.
        if has_state_of_later_epoch and not position.skippable_batches():
            loader.load_state_dict(position.loader_state)
        if loader.persistent_workers or is_stateful(loader):
            _start_workers(loader)
        set_generator_states(loader, states)

    def _note_loader_state(self) -> None:
        self._recent_loader_states.append(self._loader_state())

    def _loader_state(self) -> Any:
        # A loader that dispatches to several ranks gives a state that is ahead of its batches.
        is_exact = isinstance(self.loader, DataLoaderShard) or self.loader.state.num_processes == 1
        return self.loader.state_dict() if is_stateful(self.loader) and is_exact else None


def _start_workers(loader: Any) -> None:
    iter(loader.base_dataloader)
