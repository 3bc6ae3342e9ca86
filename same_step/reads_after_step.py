"""Notices a script that reads a large result after the optimizer's step, such as logits for an accuracy.

That read belongs to the next step, whose notes die with the rank. So a replay must have the values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .state import marks
from .step_log import StepLog

WHOLE_BYTES = 1 << 20


class ReadsAfterStep:
    """After the first such read, regions' results are journaled whole. If that fails, steps are stops."""

    def __init__(self, log: StepLog) -> None:
        self._log = log
        self.most_bytes = 0
        """Up to this size, the results of a forward pass are journaled whole."""
        self._last = 0

    def note(self, inputs: Sequence[Any], reader: str, written: Sequence[Any] = ()) -> None:
        log = self._log
        running = [marks.storage_of(one) for one in written]
        for storage in map(marks.storage_of, inputs):
            if (
                getattr(storage, "cw_step", 0) == log.step - 1 > 0
                and getattr(storage, "cw_role", "gradient") == "gradient"
                and getattr(storage, "cw_cleared", 0) != log.step
                and all(one is not storage for one in running)
            ):
                if not self.most_bytes or self._last == log.step - 1:
                    log.cannot_skip(f"{reader} reads a large result or a gradient after the optimizer's step")
                self.most_bytes, self._last = WHOLE_BYTES, log.step
                return
