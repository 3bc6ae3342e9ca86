"""Tainted values that the script hands to code which a replay runs: NumPy, `tolist`, or a broadcast.

The journal has up to 8 MiB of them for each step, and a replay writes them into the tensor before it is read.
A step that hands out more is a stop.

A NumPy array shares the memory of a host tensor. If that is a whole activation, the tensor is clean from then
on. Otherwise the array must be gone at the gate, and its values unchanged until then.

An array of the second kind is a *loan*. `reader` is always the reading call's name, and `state/marks.py`
lists the `cw_*` attributes of storages.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Sequence
from typing import Any, Callable, NamedTuple

import torch

from ..proof import values_entry
from ..reads_after_step import ReadsAfterStep
from ..state import devices, marks, results
from ..step_log import StepLog

MOST_BYTES = 8 << 20
NOT_COMPUTED = "reads a tensor that was not computed, because its step was skipped"


class _Loan(NamedTuple):
    """A NumPy array of the script's that shares the memory of a tensor which stays tainted."""

    array: weakref.ref[Any]
    reader: str
    of_weights: bool


class ExportedValues:
    """Journals the values in the first run, and supplies them in a replay."""

    def __init__(self, log: StepLog, late: ReadsAfterStep) -> None:
        self._log = log
        self._late_reads = late
        self._step = 0
        self._bytes_left = 0
        self._loans: dict[int, _Loan] = {}

    def supply(self, tensors: Sequence[Any], reader: str, *, compare: bool = False) -> bool:
        """Make sure that these tainted tensors hold true values. Tell whether a replay can do so too.

        :param compare: require that computed values equal the first run's. Collectives leave this off, since
            a tensor that only receives may hold anything.
        """
        log = self._log
        self._late_reads.note(tensors, reader)
        note = log.expect(reader, reader)
        self._charge_to_step(tensors)
        self._fill_from_note(tensors, note, reader)

        values = None
        if log.skipping:
            values = note
        elif self._bytes_left < 0:
            log.cannot_skip(
                f"{reader} reads weights, gradients or activations, over {MOST_BYTES >> 20} MiB in one step"
            )
        elif any(0 in tensor.stride() and tensor.numel() > 1 for tensor in tensors):
            # Its elements share memory, so a replay could not overwrite it.
            log.cannot_skip(f"{reader} reads an expanded tensor of weights, gradients or activations")
        else:
            values = list(map(devices.values_of, tensors))
            if compare and note is not None:
                for tensor, first, again in zip(tensors, note, values):
                    log.require_same(reader, values_entry(tensor, first), values_entry(tensor, again))
        log.notes.append((reader, values))
        return values is not None

    def _charge_to_step(self, tensors: Sequence[Any]) -> None:
        """Subtract the tensors' size from the bytes that this step may still journal."""
        if self._step != self._log.step:
            self._step = self._log.step
            self._bytes_left = MOST_BYTES
        self._bytes_left -= sum(tensor.nbytes for tensor in tensors)

    def _fill_from_note(self, tensors: Sequence[Any], note: Any, reader: str) -> None:
        """Write the first run's values into the tensors that a replay has not computed."""
        log = self._log
        for index, tensor in enumerate(tensors):
            if log.skipping or marks.level_of(tensor) == marks.HOLLOW:
                # After the skipped steps, weights are hollow only if they were rescued with writes that the
                # script has yet to reach. The journal's older values must not overwrite them.
                is_ahead = not log.skipping and marks.role_of(tensor) == "state"
                if note is None or is_ahead:
                    log.refuse(f"{reader} {NOT_COMPUTED}")
                marks.overwrite(tensor, note[index])

    def read(self, tensor: Any, reader: str, call: Callable[[], Any]) -> Any:
        """Run `numpy` or `tolist` of a tainted tensor."""
        log = self._log
        journaled = False
        with torch._C._DisableTorchDispatch():  # these methods copy with operators of their own
            with log.guard:
                journaled = self.supply([tensor], reader, compare=True)
            exported = call()
            shares_memory = journaled and hasattr(exported, "dtype") and tensor.is_cpu
            if shares_memory:
                with log.guard:
                    self._lend(tensor, exported, reader)
        return exported

    def check_loans(self) -> None:
        """At the gate, make the step a stop if the script still has an array on tainted memory.

        The optimizer's step would change what such an array shows.
        """
        for key, loan in self._loans.copy().items():
            self._log.cannot_skip(
                f"the script keeps an array of weights, gradients or activations: {loan.reader}"
            )
            if not loan.of_weights:  # an array of the weights shows other values in each later step too
                self._loans.pop(key, None)

    def lends_weights(self) -> bool:
        """Tell a rescue whether the script can write the weights unseen."""
        return any(loan.of_weights for loan in self._loans.copy().values())

    def _lend(self, tensor: Any, array: Any, reader: str) -> None:
        """Follow an array that shares a tensor's memory: make the tensor clean, or watch the array."""
        log = self._log
        storage = marks.storage_of(tensor)
        # A replay's storage may be smaller than the first run's, so the first run decides.
        key = reader, "whole"
        is_whole_activation = log.expect(key, reader)
        # None means that there is no note to follow, as in the first run.
        if is_whole_activation is None:
            is_whole_activation = (
                not marks.role_of(tensor)
                and tensor.is_contiguous()
                and tensor.nbytes == storage.nbytes()
                and len(getattr(storage, "cw_places", ())) < 2
            )
        log.notes.append((key, is_whole_activation))
        if is_whole_activation:
            results.make_clean(storage)
            storage.cw_lent = True
        elif not log.skipping:
            on_freed = functools.partial(self._on_array_freed, id(array), tensor, _version(tensor), reader)
            self._loans[id(array)] = _Loan(
                array=weakref.ref(array, on_freed), reader=reader, of_weights=marks.role_of(tensor) == "state"
            )

    def _on_array_freed(
        self, key: int, tensor: Any, version_before: tuple[int, int], reader: str, _: Any
    ) -> None:
        """Make the step a stop if the tensor has changed while its array lived."""
        log = self._log
        with log.guard, torch._C._DisableTorchDispatch():
            if self._loans.pop(key, None) and _version(tensor) != version_before:
                log.cannot_skip(f"a tensor changes while the script has its array from {reader}")
                if marks.role_of(tensor) == "state":
                    # The weights have changed, so a rescue can't use them, for the same reason as the stop's.
                    log.unusable = log.stop


def _version(tensor: Any) -> tuple[int, int]:
    return getattr(marks.storage_of(tensor), "cw_writes", 0), marks.checksum(tensor)
