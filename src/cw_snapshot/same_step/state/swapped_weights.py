"""Handles a *swap*: a script writes other values into its weights, calls the model, and writes them back.

An evaluation with averaged weights does that.

A rescue may find the weights in or after a swap. A replay can omit writes that the rescued weights already
have, but the region between the two writes would then see the wrong values. So the hook copies a storage to
the host before a step's first write, and the rescue saves the copy.

It copies before the first write ever of a parameter, which may begin a swap (`cw_was_written` is not set
yet), and in later steps if it has seen that storage swapped (`cw_is_swapped`).

If the state can have no copy, `ps` says so from the first such step on.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import torch

from . import marks
from .weight_copies import MOST_BYTES

_NO_COPY = (
    f"the script swaps over {MOST_BYTES >> 30} GiB of weights for a call, or weights that it has also "
    "written in the step before, so a death in such a step is a rollback"
)


class SwappedWeights:
    """The copies of the step under way, by the id of the storage."""

    def __init__(self) -> None:
        self._written_in_last_step: set[int] = set()
        self._written_before_region: set[int] = set()
        self._copies: dict[int, Any] = {}
        self._bytes_left = MOST_BYTES
        self.why_no_target = ""
        """Why no replay can go on from the last step with this rank's state, or ""."""
        self.doubt = ""
        """Why a death after a later swap would be a rollback, or ""."""

    def begin_step(self, written_in_last_step: Collection[int]) -> None:
        self._written_in_last_step = set(written_in_last_step)
        self._written_before_region = set()
        self._copies = {}
        self._bytes_left = MOST_BYTES
        self.why_no_target = ""

    def note_region(self, written: Collection[int]) -> None:
        self._written_before_region.update(written)

    def before_write(self, tensors: Sequence[Any], written: Collection[int]) -> None:
        """Copy the tensors whose write may begin a swap, and notice a write that ends a swap.

        :param written: the storages that the glue has written in this step so far.
        """
        for storage in map(marks.storage_of, tensors):
            key = id(storage)
            if key in self._written_before_region:
                self._note_swap(storage)
            elif key not in written and _may_begin_swap(storage):
                self._copy_if_affordable(storage)
            storage.cw_was_written = True

    def _note_swap(self, storage: Any) -> None:
        storage.cw_is_swapped = True
        if id(storage) not in self._copies:
            self.why_no_target = "the script has since changed the weights for a call, and back"
            # The next swap gets a copy, if that is affordable.
            if not self._can_afford_copy(storage):
                self.doubt = _NO_COPY

    def _can_afford_copy(self, storage: Any) -> bool:
        # What is written in every step would be copied in every step.
        return id(storage) not in self._written_in_last_step and storage.nbytes() <= self._bytes_left

    def _copy_if_affordable(self, storage: Any) -> None:
        if self._can_afford_copy(storage):
            self._bytes_left -= storage.nbytes()
            self._copies[id(storage)] = torch.UntypedStorage(storage.nbytes(), device="cpu").copy_(storage)

    def unswapped(self, entry: dict[str, Any]) -> dict[str, Any]:
        """Return a parameter and its optimizer state, by name, with their values after the last step."""
        return {name: self._before_swap(part) for name, part in entry.items()} if self._copies else entry

    def _before_swap(self, value: Any) -> Any:
        copy = self._copies.get(id(marks.storage_of(value))) if torch.is_tensor(value) else None
        if copy is None:
            return value
        part = marks.local(value)
        former = torch.empty(0, dtype=part.dtype, device="cpu")
        return former.set_(copy, part.storage_offset(), part.shape, part.stride())


def _may_begin_swap(storage: Any) -> bool:
    is_first_write = not (hasattr(storage, "cw_was_written") or hasattr(storage, "cw_is_average"))
    return is_first_write or hasattr(storage, "cw_is_swapped")
