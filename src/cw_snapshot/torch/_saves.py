"""The saves of this process: one at a time, each of a copy of its state, and none that fails unnoticed.

DCP (`torch.distributed.checkpoint`) pairs the ranks' calls by their order alone. If a call raises on one rank
only, that rank's next save would be paired with the others' last. So each rank sends a `SaveIdentity`, and
rank 0 commits only if all agree.

If a prune deletes a save's data before the commit, all ranks run the save again from their copies.

A *turn* is the right to make the process's one save at a time (`_turns.py`).

A background save goes through these steps:

1. In the caller's thread, `StagedState` takes the turn, and begins to copy the tensors to host memory.
2. DCP's thread reads that mapping. The first read passes the turn to the save, and waits for the copy.
3. The turn ends with the save's future. A failure is kept, and raised by a later call or optimizer step.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NoReturn, Protocol

import torch
from torch.distributed.checkpoint import CheckpointException

from cw_snapshot.errors import UsageError
from cw_snapshot.tensors.errors import SaveFailedError, UnsupportedTorchError
from cw_snapshot.torch._dcp_thread import BackgroundSave, background_save
from cw_snapshot.torch._failures import wait_before_exit
from cw_snapshot.torch._items.capture import capture_value
from cw_snapshot.torch._staging import Staging
from cw_snapshot.torch._torch_versions import NEWEST, OLDEST
from cw_snapshot.torch._turns import Turn, TurnQueue


@dataclass(frozen=True)
class SaveIdentity:
    """What the ranks of a save must agree on. DCP pairs their calls only by order."""

    name: str
    label: str | None
    skipped_calls: int | None
    """How many of this rank's calls may have changed the order: those that raised before they reached the
    other ranks, and those that overtook another. None if the label is new, and so tells the saves apart.
    """

    def __str__(self) -> str:
        skipped = (
            f", after {self.skipped_calls} calls that raised or overtook another"
            if self.skipped_calls
            else ""
        )
        return f"{self.name} with the label {self.label!r}{skipped}"


class Saves:
    """What all Writers of a process share, so that a new one for each save costs no new memory."""

    def __init__(self) -> None:
        self.staging = Staging()
        self.turns = TurnQueue()
        self.skipped_calls: Counter[str] = Counter()
        """By name: see `SaveIdentity`."""
        self._last_labels: dict[str, str | None] = {}

    def wait(self) -> None:
        """Return when the running save has ended, and raise a failure that no call has raised yet."""
        # Taking a turn waits for the running save.
        self.turns.take().end()
        self.staging.failures.raise_once()

    def staging_for(self, turn: Turn) -> Staging:
        """Return the memory for a save's copy. A signal handler's save gets memory of its own."""
        return Staging() if turn.interrupts else self.staging

    def identity(self, name: str, label: str | None) -> SaveIdentity:
        """Note the label of the save that begins now, and return that save's identity."""
        is_new = label is not None and label != self._last_labels.get(name)
        self._last_labels[name] = label
        return SaveIdentity(name, label, skipped_calls=None if is_new else self.skipped_calls[name])

    def follow(self, save: BackgroundSave, name: str, turn: Turn, before_repeat: Callable[[], None]) -> None:
        """End the turn with the save, and pass its failure on to the training loop."""
        turn.hand_over()
        save.follow(before_repeat, partial(self.note_failure, name))
        save.future.add_done_callback(lambda _: turn.end())

    def note_failure(self, name: str, error: BaseException) -> None:
        failure = SaveFailedError(name=name, evidence=_causes(error))
        failure.__cause__ = error
        self.staging.failures.add(failure)


@cache
def saves() -> Saves:
    return Saves()


def _wait_for_last_save() -> None:
    if saves.cache_info().currsize:  # only if this process has called `saves()`
        saves().turns.take().end()


wait_before_exit(_wait_for_last_save)
os.register_at_fork(after_in_child=saves.cache_clear)


def _causes(error: BaseException) -> list[str]:
    """Return a few distinct causes of a failed save, each with the lowest rank that had it."""
    failures = error.failures if isinstance(error, CheckpointException) else {}
    first_rank_by_cause: dict[str, int] = {}
    for rank, (cause, _) in sorted(failures.items()):
        text = " ".join(f"{type(cause).__name__}: {cause}".split())
        first_rank_by_cause.setdefault(text, rank)
    if not first_rank_by_cause:
        return [f"{type(error).__name__}: {error}"]
    return [f"rank {rank}: {text}" for text, rank in first_rank_by_cause.items()][:5]


def refuse_process_mode() -> NoReturn:
    raise UsageError(
        what="A cw_snapshot.torch.Writer can't be sent to another process. Call dcp.async_save without "
        "async_checkpointer_type: the Writer's threads compress and hash without the GIL."
    )


@dataclass
class SaveInProgress(threading.local):
    """What a Writer knows of the save that each thread runs."""

    label: str | None = None
    turn: Turn | None = None
    """The turn of a background save, which holds it until the save ends."""
    error: Exception | None = None
    """Why its state could not be copied."""
    identity: SaveIdentity | None = None
    written: bool = False

    def take_over(self, other: SaveInProgress) -> None:
        """Move the fields of `other` here, and reset `other` for this thread's next save."""
        vars(self).update(vars(other))
        vars(other).update(vars(SaveInProgress()))


class LateEntrySource(Protocol):
    """Entries of a state that exist only after its save has begun."""

    def collect(self) -> Mapping[str, Any]:
        """Wait for the entries, in the save's thread and before its collectives. They are not copied."""

    def hurry(self) -> None:
        """Make `collect` return soon, since the caller waits for the save."""


class StagedState(Mapping[str, Any]):
    """A copy of a state, for DCP to save. The first thread that reads this mapping waits for the copy, and
    counts as the save's thread.

    The constructor waits for the previous save, and begins the copy.

    :param alone: no other rank takes part. The constructor then raises the previous save's failure, and its
        own. Otherwise it raises only what all ranks raise, because a rank that leaves out a save would pair
        its next save with the others' last.
    :param claim: called in DCP's thread with the turn and the save, which the Writer then follows.
    """

    def __init__(
        self,
        state: Mapping[str, Any],
        name: str,
        save: SaveInProgress,
        claim: Callable[[BackgroundSave, Turn], None],
        *,
        defer: bool,
        alone: bool,
    ) -> None:
        self._name = name
        self._save = save
        self._claim = claim
        # `save` is thread-local, so the label travels in this object to the thread that runs the save.
        self._label = save.label
        save.label = None
        self._caller_thread = threading.get_ident()
        self._state: dict[str, Any] | None = None
        self._error: Exception | None = None
        self._late: LateEntrySource | None = None
        self.turn = saves().turns.take()
        # DCP may fail before it reads this mapping. The turn then ends when the mapping is collected.
        self._end_turn = weakref.finalize(self, self.turn.end)
        try:
            saves().staging.raise_before_next_copy(alone=alone)
            self._begin_copy(state, defer=defer, alone=alone)
        except BaseException:
            saves().skipped_calls[name] += 1
            self._end_turn()
            raise

    def add_later(self, late: LateEntrySource) -> None:
        self._late = late
        self.turn.hurry = late.hurry

    def __getitem__(self, key: str) -> Any:
        return self._read()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._read())

    def __len__(self) -> int:
        return len(self._read())

    def __reduce__(self) -> NoReturn:
        # DCP pickles the state to send it to another process. Pass on or end the turn before refusing that.
        self._pass_on_turn()
        refuse_process_mode()

    def _begin_copy(self, state: Mapping[str, Any], *, defer: bool, alone: bool) -> None:
        staging = saves().staging_for(self.turn)
        staging.defer = defer
        tensors: dict[str, torch.Tensor] = {}
        try:
            self._build = capture_value("", state, tensors)
            self._copied = staging.begin(tensors)
        except Exception as error:
            if alone:
                raise
            self._error = error

    def _read(self) -> dict[str, Any]:
        """Return the copied state. The first call takes over the turn, and waits for the copy."""
        if self._state is None:
            self._state = {}  # stays empty if the copy has failed
            self._pass_on_turn()
            try:
                late_entries = self._late.collect() if self._late else {}
                if self._error:
                    raise self._error
                self._state = {**self._build(self._copied.result()), **late_entries}
            except Exception as error:
                # The Writer raises it in a step whose errors DCP tells the other ranks.
                self._save.error = error
        return self._state

    def _pass_on_turn(self) -> None:
        """Pass the turn on to the background save that this thread runs, or else end the turn."""
        self._save.label = self._save.label or self._label
        background = background_save()
        if background:
            # Cancel the finalizer that would end the turn. That gives None if it has run or was cancelled.
            had_turn = self._end_turn.detach() is not None
            if had_turn:
                self._claim(background, self.turn)
                return
        if threading.get_ident() != self._caller_thread:
            # Nothing would tell us when this save ends, so the next one would overwrite its copy.
            self._error = UnsupportedTorchError(version=torch.__version__, oldest=OLDEST, newest=NEWEST)
            saves().note_failure(self._name, self._error)
        self._end_turn()
