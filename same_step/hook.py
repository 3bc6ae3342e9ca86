"""The course of a rank's steps: each ends at the gate, with the optimizer's step."""

from __future__ import annotations

import pickle
import threading
from typing import Any, Callable

from . import marks, results
from .glue import JournalingMode
from .journal import StepGate, StepRecord
from .plan import UNWATCHED_STEPS
from .regions import RegionRunner
from .replay import RankReplay
from .step_log import StepLog
from .training_state import TrainingState
from .watch import StateWatch, find_state

_SEARCH_EVERY = 256
"""Steps between two searches for the objects to watch."""


class RankHook:
    """The hook's state in one rank. Other threads may set `replay`, and hold `update` to stop the rank."""

    def __init__(self) -> None:
        self.log, self.state = StepLog(), TrainingState()
        self.glue, self.regions = JournalingMode(self.log), RegionRunner(self.log, self.state)
        self.gate: StepGate | None = None
        self.replay: RankReplay | None = None
        """None again once the replay has ended well."""
        self.ban = ""
        """Why no step can be skipped."""
        self.update = threading.Lock()
        """Held while the weights change."""
        self.pending_update: Callable[[], Any] | None = None
        """Finishes the step, while the rank is at the gate."""
        self._found: dict[int, tuple[str, Any]] = {}

    def optimizer_step(self, optimizer: Any, call: Callable[[], Any]) -> Any:
        log, result, voted = self.log, None, 0
        key = repr([{k: v for k, v in group.items() if k != "params"} for group in optimizer.param_groups])
        log.expect(key, "the optimizer's step")
        log.notes.append((key, True))
        if not log.skipping:
            self.regions.require_computed("the optimizer's step", [])
            self.gate = self.gate or StepGate()
            record, self.pending_update = self._record(), call
            voted = self.gate.pass_through(log.step, record, self.replay.number if self.replay else 0)
        with self.update:
            self.pending_update = None
            if log.skipping:
                self._found = {}
            else:
                result = self._update_weights(call)
            if self.replay and (voted or log.skipping):
                self.replay.advance(self)
            log.next_step()
        return result

    def _record(self) -> StepRecord:
        log = self.log
        stops = [(log.step, why)] if (why := self.ban or log.stop) else []
        steps = (one.cw_step for one in list(results.large_results) if not hasattr(one, "cw_role"))
        if kept := max((step for step in steps if step < log.step - 1), default=0):
            stops.append((kept, "the script keeps a large result of it"))
        buffers = [bytes(marks.bytes_of(one)) for one in self.state.buffers()]
        return StepRecord(stops, self.state.fingerprints(log.step), pickle.dumps(log.notes), buffers)

    def _update_weights(self, call: Callable[[], Any]) -> Any:
        log, generators = self.log, results.random_states()
        log.stop = ""
        result, _ = self.regions.watched("the optimizer's step", call)
        if log.stop or results.changed_random_states(generators):  # too late for this step's record
            self.ban = log.stop or "the optimizer draws random numbers"
        self.state.taint()
        if log.step % _SEARCH_EVERY in (UNWATCHED_STEPS - 1, UNWATCHED_STEPS):
            # Only what two searches in a row find is watched: to hold the rest would keep activations alive.
            earlier, self._found = self._found, find_state(self.state.modules)
            if earlier:
                lasting = [one for key, one in self._found.items() if key in earlier]
                self.regions.watch, self._found = StateWatch(lasting), {}
        return result
