"""Notices weights that a region writes, or that get other memory.

A rescue saves a copy of such a weight (`weight_copies.py`). The first write has no copy yet, and is a stop.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import Sequence
from typing import Any

from .. import marks
from ..weight_copies import WeightCopies

_VERSION = operator.attrgetter("_version")


class WatchedWeights:
    """The parameters of all models, including the models that are moving averages."""

    def __init__(self) -> None:
        self.copies = WeightCopies()
        self._weights: list[Any] = []
        self._trained_count = 0
        """How many of `_weights` come before the averages."""
        self._storages: list[Any] = []
        """The storage of each of `_weights`."""
        self._former_storages: list[Any] = []
        """Weak references to the storages that regions have taken from parameters in this step."""

    def watch(self, parameters: Sequence[Any], averages: Sequence[Any]) -> None:
        self._weights = [*parameters, *averages]
        self._trained_count = len(parameters)
        self._storages = list(map(marks.storage_of, self._weights))

    def begin_step(self) -> None:
        self._former_storages.clear()
        self.copies.renew()

    def average_has_gradient(self) -> bool:
        return any(average.grad is not None for average in self._weights[self._trained_count :])

    def any_replaced(self) -> bool:
        """Tell whether a weight has got other memory, as by `weight.data = …`, which is no operator."""
        # A replay does not replace a storage, so whoever still holds the former one would get new values.
        if any(reference() is not None for reference in self._former_storages):
            return True
        current_storages = map(marks.storage_of, self._weights)
        return not all(map(operator.is_, current_storages, self._storages))

    def any_replaced_without_copy(self) -> bool:
        pairs = zip(self._weights, self._storages)
        return any(
            marks.storage_of(weight) is not storage and weight not in self.copies for weight, storage in pairs
        )

    def versions(self) -> list[int]:
        return list(map(_VERSION, self._weights))

    def accept_writes(self, before: Sequence[int], written: Sequence[Any]) -> bool:
        """Take on a region's writes if all have a copy. Otherwise return False, and copy in later steps.

        :param before: `versions` before the region.
        :param written: what it has written without a new version, or given new `.data`.
        """
        positions, had_copies = self.find_writes(before, written)
        if not had_copies:
            self.copies.add(
                [self._weights[position] for position in positions if position < self._trained_count]
            )
            return False
        return all(map(self._follow_new_data, positions))

    def find_writes(self, before: Sequence[int], written: Sequence[Any]) -> tuple[list[int], bool]:
        """Return the positions of the weights that a region has written, and whether all that it has written
        has a copy. The arguments are those of `accept_writes`.
        """
        versions = self.versions()
        if before == versions and not written:
            return [], True
        tensor_ids = set(map(id, written))
        storage_ids = {id(marks.storage_of(tensor)) for tensor in written}
        positions = []
        for position, (weight, old_version, new_version) in enumerate(zip(self._weights, before, versions)):
            is_reported = id(weight) in tensor_ids or id(self._storages[position]) in storage_ids
            if old_version != new_version or is_reported:
                positions.append(position)
        weights = [self._weights[position] for position in positions]
        only_weights = storage_ids <= {id(marks.storage_of(weight)) for weight in weights}
        return positions, only_weights and all(map(self.copies.fits, weights))

    def _follow_new_data(self, position: int) -> bool:
        """Accept a parameter's new storage, unless other tensors are known to share it."""
        storage = marks.storage_of(self._weights[position])
        if storage is not self._storages[position]:
            if hasattr(storage, "cw_level") or hasattr(storage, "cw_kept"):
                return False
            self._former_storages.append(weakref.ref(self._storages[position]))
            self._storages[position] = storage
            marks.mark(self._weights[position], marks.TAINTED, "state")
        return True
