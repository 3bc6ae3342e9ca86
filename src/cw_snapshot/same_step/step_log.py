"""The notes of the step under way, and their comparison with the first run's in a replay.

Trouble has three degrees: `cannot_skip` makes a step a stop, `forbid` bans the job, and `refuse` ends a
replay, so that the job rolls back.

A replay skips regions, such as model calls, and runs the glue between them. A step is a stop, which a replay
must compute, if:

- a region changes a kept tensor, or a container or random generator that the models or the globals of the
  user's modules lead to;
- a region changes its input, raises an exception, or returns something that can't be pickled;
- a region changes a parameter for the first time, or an average, or over 2 GiB of parameters;
- a backward pass computes the gradient of a tensor that is no parameter;
- the glue prints tainted tensors, takes their address, or makes a sparse or quantized tensor of them;
- the glue hands them to NumPy, a file or a collective beyond what the modules of `readers/` allow;
- the glue writes gradients, activations or noise into the weights or a large running value, or replaces a
  parameter's `.data`;
- the script keeps a large result of the step beyond the next one;
- a model is called for the first time, or an optimizer has new state;
- the script reads a large result or a gradient after the optimizer's step, for the first time or in two steps
  in a row.

A job is banned, so that no step can be skipped, if it uses a framework that `frameworks.py` lists, or if:

- the optimizer's step draws random numbers, changes buffers or other watched state than its own, raises an
  exception, is compiled or called inside a region, or does not call its closure exactly once (LBFGS);
- a gradient is sparse, or a model has a tensor whose values are not plain bytes;
- more than 200,000 journaled calls lie between two steps of an optimizer, or the script keeps more than
  100,000 tensors;
- the gate is off;
- more than 8 models, or 8 optimizers, are first called after the fourth step.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import os
import pickle
import signal
import sys
import traceback
from typing import Any, Callable, NoReturn

from .journal import StepRecord
from .proof import DeterminismEvidence, is_close, tolerance_for
from .state.changing_line import users_line
from .waiting import await_recovery, say

REFUSED = 86
"""The exit status of a rank that refuses a replay."""


def _users_line() -> str:
    return users_line(sys._getframe())


class _Guard:
    """Turns an error of the hook's own into a ban, so that the job goes on."""

    def __init__(self, log: StepLog) -> None:
        self._log = log

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        self._log.forbid(f"the hook can't follow the script: {str(error) or type(error).__name__}")
        return not _is_from_signal_handler(error)


def _is_from_signal_handler(error: Exception) -> bool:
    """Tell whether a signal handler has raised the error. It is then the script's own, and must reach it."""
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    return any(frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__))


class StepLog:
    """Step n ends with the n-th optimizer step. A note is a key, which names a call, and its result."""

    def __init__(self) -> None:
        self.step = 1
        self.notes: list[tuple[Any, Any]] = []
        self.stop = ""
        """Why this step can't be skipped."""
        self.unusable = ""
        """Why the weights are no longer those that the last optimizer step has left."""
        self.ban = ""
        """Why no step can be skipped."""
        self.guard = _Guard(self)
        """`with log.guard:` swallows an error of its body, and bans the job. The code after it still runs."""
        self.skipping = False
        """Whether a replay is skipping this step."""
        self.first_run: dict[int, StepRecord] = {}
        """The records that a replay follows, by step. Empty outside of a replay."""
        self.on_refusal: Callable[[str], None] | None = None
        self.determinism = DeterminismEvidence()
        self._expected: list[tuple[Any, Any]] = []
        """The first run's notes of this step. Callers advance through them by appending to `notes`."""
        self._tolerance = 0.0

    def next_step(self) -> None:
        self.step = self.step + 1
        self.notes = []
        self.stop = ""
        self.unusable = ""
        record = self.first_run.get(self.step)
        self._expected = pickle.loads(record.notes) if record else []  # noqa: S301 - from this job
        is_tolerant = self.determinism.is_refuted and not self.skipping
        self._tolerance = tolerance_for(self._expected) if is_tolerant else 0.0

    def _matches(self, first: Any, again: Any) -> bool:
        return is_close(first, again, self._tolerance) if self._tolerance else bool(first == again)

    def require_same(self, name: str, first: Any, again: Any) -> None:
        """Refuse the replay unless a call's recomputed results are those of the first run."""
        if not self._matches(first, again):
            beyond = f", beyond the tolerance of {self._tolerance:.1%}" if self._tolerance else ""
            self.refuse(f"{name} gives another result than in the first run{beyond}")

    def refuse(self, why: str) -> NoReturn:
        """End the rank for good. An exception could be caught, and the script go on with wrong values."""
        why = f"step {self.step} can't be replayed: {why}{_users_line()}"
        say(why)
        if self.on_refusal:
            self.on_refusal(why)
        await_recovery("the job must roll back")
        os._exit(REFUSED)

    def cannot_skip(self, why: str, line: str = "") -> None:
        """Make this step a stop; the first reason counts. If it is being skipped, refuse the replay."""
        if self.skipping:
            self.refuse(why)
        if not self.stop:
            self.stop = why + (line or _users_line())

    def forbid(self, why: str, *, at_line: bool = True) -> None:
        """Ban the job for good. A replay that is not yet proven is refused."""
        if self.first_run:
            self.refuse(why)
        if not self.ban:
            self.ban = why + (_users_line() if at_line else "")

    def is_next(self, key: Any) -> bool:
        """Tell whether the first run has made this call at this point."""
        if len(self.notes) >= len(self._expected):
            return False
        expected_key, _ = self._expected[len(self.notes)]
        return bool(expected_key == key)

    def expect(self, key: Any, name: str) -> Any:
        """Return the first run's result of the next call; None if the journal does not reach so far."""
        if len(self.notes) >= len(self._expected):
            if self.skipping:
                self.refuse(f"{name} was not called in the first run")
            return None
        old_key, result = self._expected[len(self.notes)]
        if not self._matches(old_key, key):
            self.refuse(
                f"{name} has other inputs than in the first run, "
                "or the first run made another call at this point"
            )
        return result
