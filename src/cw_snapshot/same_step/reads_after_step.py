"""Handles a script that reads a large result after the optimizer's step, such as logits for an accuracy.

A step ends with the optimizer's step, so such a *late read* belongs to the next step. After the last skipped
step, the late read runs for real, and needs the values of a result that was never computed.

The hook journals more as the need shows:

1. At first, a step's record has no large results. The first late read is a stop.
2. From then on, each new record has up to 8 MiB of the large results that the script still holds.
3. After four steps in a row with stops, a region's results of up to 1 MiB are journaled like small results.

`state/marks.py` lists the `cw_*` attributes of storages.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from .state import marks, results
from .step_log import StepLog

MOST_BYTES = 8 << 20
"""The most bytes of large results in one record."""
_WHOLE_BYTES = 1 << 20
_STOPS_IN_A_ROW = 4


class ReadsAfterStep:
    """After the first such read, records have the large results. If those don't suffice, steps are stops."""

    def __init__(self, log: StepLog) -> None:
        self._log = log
        self._last_read_step = 0
        """The last step with a late read of values that no record has; 0 if there was none."""
        self._stops_in_a_row = 0
        self.whole_bytes = 0
        """Up to this size, a region's results are journaled whole in every step, and so stay clean."""
        self.doubt = ""
        """Why a death in some later step would be a rollback."""

    @property
    def _has_seen_late_read(self) -> bool:
        return self._last_read_step != 0

    def note(self, inputs: Sequence[Any], reader: str, written: Sequence[Any] = ()) -> None:
        """Check whether `reader` reads a result of the previous step that a replay would lack."""
        log = self._log
        if log.skipping or log.step == 1:
            return
        written_storages = [marks.storage_of(tensor) for tensor in written]
        for storage in map(marks.storage_of, inputs):
            is_from_previous_step = getattr(storage, "cw_step", 0) == log.step - 1
            if is_from_previous_step and self._would_be_lacking(storage, written_storages):
                self._note_late_read(reader)
                return

    def _would_be_lacking(self, storage: Any, written_storages: Sequence[Any]) -> bool:
        if getattr(storage, "cw_role", "") in ("state", "buffer"):  # a replay installs these
            return False
        if getattr(storage, "cw_cleared", 0) == self._log.step:  # zeroed since, so its old values are gone
            return False
        if hasattr(storage, "cw_recorded"):  # the previous step's record has its values
            return False
        # What is updated in place is a running value, which `glue.py` follows.
        return all(written is not storage for written in written_storages)

    def _note_late_read(self, reader: str) -> None:
        log = self._log
        why = f"{reader} reads a large result or a gradient after the optimizer's step"
        is_first_or_in_a_row = not self._has_seen_late_read or self._last_read_step == log.step - 1
        if is_first_or_in_a_row:
            log.cannot_skip(why)
        elif self._last_read_step != log.step:
            self.doubt = f"now and then {why}, and a death in such a step is a rollback"
        self._last_read_step = log.step

    def turn_to_whole_results_if_due(self, has_new_stop: bool) -> bool:
        """Begin to journal results whole if stops go on. Call this once a step; True if that begins now.

        If the script also hands its results to NumPy or keeps them, only whole ones let it skip steps. Those
        fill the journal sooner.
        """
        if has_new_stop and self._has_seen_late_read:
            self._stops_in_a_row += 1
        else:
            self._stops_in_a_row = 0
        has_turned_already = self.whole_bytes > 0
        if has_turned_already or self._stops_in_a_row < _STOPS_IN_A_ROW:
            return False
        self.whole_bytes = _WHOLE_BYTES
        return True

    def values_for_record(self) -> dict[Any, tuple[Any, bytes]]:
        """Return the form and the bytes of the step's large results that the script still has."""
        values: dict[Any, tuple[Any, bytes]] = {}
        if not self._has_seen_late_read:
            return values
        bytes_left = MOST_BYTES
        living = results.living_results(self._log.step)
        # The smallest first, so that as many as possible fit.
        for storage, views in sorted(living, key=lambda storage_and_views: storage_and_views[0].nbytes()):
            bytes_left -= sum(view.nbytes for view in views.values())
            if bytes_left < 0:
                break
            storage.cw_recorded = True
            values.update((key, (_form(view), bytes(marks.bytes_of(view)))) for key, view in views.items())
        return values

    def install(self, values: Mapping[Any, tuple[Any, bytes]]) -> None:
        """Give the last skipped step's large results their values. What the record lacks stays hollow."""
        if not values:
            return
        forms = {key: form for key, (form, _) in values.items()}
        for storage, views in results.living_results(self._log.step):
            if all(forms.get(key) == _form(view) for key, view in views.items()):
                for key, view in views.items():
                    _, contents = values[key]
                    marks.overwrite(view, contents)
                storage.cw_level = marks.TAINTED
                storage.cw_recorded = True


def _form(tensor: Any) -> tuple[Any, ...]:
    return tuple(tensor.shape), tensor.dtype
