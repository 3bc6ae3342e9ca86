"""Reports a rank's checksums after a step, by which a drill tests same-step recovery.

1. All ranks report the checksums of their weights and other tensors after one step, and stand still.
2. The drill kills a tree, and recovers the job.
3. The replay must report the same checksums after that step.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import json
import time
from typing import IO, TYPE_CHECKING

from .state import marks

if TYPE_CHECKING:
    from .answers import RankChecksumReport
    from .hook import RankHook

_HOLD_SECONDS = 600


class RankComparison:
    """A drill's request for a rank's checksums.

    :param number: positive, and the same for all ranks.
    :param file: gets a line of JSON with the step and the checksums.
    :param hold: report the first step at which all ranks have this request, and then stand still, to be
        rescued there. Otherwise report the last step that a replay skips.
    :param at_version: hold only at a step of which the mirror makes a version.
    """

    def __init__(self, number: int, file: IO[bytes], *, hold: bool, at_version: bool = False) -> None:
        self.number = number
        self._file = file
        self.hold = hold
        self.at_version = at_version

    def report(self, hook: RankHook) -> None:
        """Write the checksums. Call it at the end of a step."""
        kept_checksums = [
            (f"a kept tensor of shape {list(tensor.shape)}", marks.checksum(tensor))
            for tensor in hook.kept.lasting()
        ]
        report: RankChecksumReport = {
            "step": hook.log.step,
            "state": hook.state.checksums(),
            "kept": sorted(set(kept_checksums)),
        }
        with self._file:
            self._file.write(json.dumps(report).encode() + b"\n")

    @staticmethod
    def stand_still() -> None:
        for _ in range(_HOLD_SECONDS):
            time.sleep(1)
