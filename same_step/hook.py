"""The course of a rank's steps: journaling, the rescue of a survivor, and the replay after a restore."""

from __future__ import annotations

import gc
import pickle
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import IO, Any, Callable

from . import marks, results
from .glue import JournalingMode
from .journal import StepGate, StepRecord
from .plan import UNWATCHED_STEPS, RescueReport
from .regions import RegionRunner
from .step_log import StepLog
from .training_state import TrainingState
from .watch import StateWatch, find_state

_SEARCH_EVERY = 256
"""Steps between two searches for the objects to watch."""
_UPDATE_SECONDS = 30
_PROOF_STEPS = 2


@dataclass(frozen=True)
class RankReplay:
    """One rank's part of a plan. `number` is positive, and the same for all ranks."""

    number: int
    start: int
    target: int
    journal: IO[bytes]
    sources: Sequence[tuple[IO[bytes], int]]


class RankHook:
    """The hook's state in one rank. `rescue` may be called, and `replay` set, from any thread."""

    def __init__(self) -> None:
        self.log, self.state = StepLog(), TrainingState()
        self.glue, self.regions = JournalingMode(self.log), RegionRunner(self.log, self.state)
        self.gate: StepGate | None = None
        self.replay: RankReplay | None = None
        """None again once the replay is proven."""
        self.ban = ""
        """Why no step can be skipped."""
        self._update = threading.Lock()
        self._found: dict[int, tuple[str, Any]] = {}

    def optimizer_step(self, optimizer: Any, call: Callable[[], Any]) -> Any:
        log, result, voted = self.log, None, 0
        key = repr([{k: v for k, v in group.items() if k != "params"} for group in optimizer.param_groups])
        log.expect(key, "the optimizer's step")
        log.notes.append((key, True))
        if not log.skipping:
            self.regions.require_computed("the optimizer's step", [])
            self.gate = self.gate or StepGate()
            voted = self.gate.pass_through(log.step, self._record(), self.replay.number if self.replay else 0)
        with self._update:
            if not log.skipping:
                result = self._update_weights(call)
            if self.replay and (voted or log.skipping):
                self._advance(self.replay)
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

    def _advance(self, replay: RankReplay) -> None:
        log = self.log
        if log.skipping:
            if log.step == replay.target:
                self._install(replay)
        elif replay.start <= log.step < replay.target:
            replay.journal.seek(0)
            log.first_run = pickle.load(replay.journal)  # noqa: S301 - written by a rank of this job
            log.skipping, self._found = True, {}
        elif log.step >= replay.target + _PROOF_STEPS:
            gc.collect()
            if any(one.cw_level == marks.HOLLOW for one in marks.hollow_storages):
                log.refuse("the script keeps a tensor that was not computed")
            self.replay, log.first_run = None, {}

    def _install(self, replay: RankReplay) -> None:
        log = self.log
        try:
            self.state.load(replay.sources)
        except Exception as error:  # a damaged pickle raises almost anything
            log.refuse(str(error))
        for buffer, data in zip(self.state.buffers(), log.first_run[log.step].buffers):
            marks.overwrite(buffer, data)
        self.state.taint()
        self.regions.hollow_gradients.clear()
        assert self.gate is not None
        # A second death can't be replayed across the steps that were skipped here.
        skipped = StepRecord([(log.step, "it was skipped in an earlier recovery")], [], b"", [])
        self.gate.own.add(log.step, skipped)
        self.gate.mirrored.add(log.step, skipped)
        log.skipping = False

    def rescue(self, own: IO[bytes], mirrored: IO[bytes], tensors: IO[bytes]) -> RescueReport | None:
        """Write both journals and the training state. None before the first optimizer step.

        The rank never changes its weights again.
        """
        log, gate = self.log, self.gate
        if gate is None:
            return None
        hangs = "" if self._update.acquire(timeout=_UPDATE_SECONDS) else "it hangs in the optimizer's step"
        interrupted = StepRecord([], [], pickle.dumps(list(log.notes)), [])
        pickle.dump({log.step: interrupted, **gate.own.records}, own)
        pickle.dump(dict(gate.mirrored.records), mirrored)
        offsets = self.state.save(tensors)
        return {
            "step": log.step - 1,
            "unusable": hangs
            or self.ban
            or log.unusable
            or ("it was skipping steps" if log.skipping else ""),
            "offsets": offsets,
            "own": gate.own.summary(),
            "mirrored": gate.mirrored.summary(),
        }
