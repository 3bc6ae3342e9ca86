"""Tells our NCCL library, libcwnccl.so, where a training's steps end (docs/internals/nccl.md).

If a take has asked for it, the library holds the training thread there, when the step's activations are
freed. The library may then ask for a trim: torch's unused GPU memory is released or zeroed, so that the
snapshot does not store it (`allocator.py`).

The hook wraps `step` of each class of optimizers, and calls libcwnccl.so when a step ends. The thread waits
in the library, without Python's lock.

- If several optimizers step in turn, the step ends with the optimizer that came last the time before.
- A call inside another optimizer's step, a backward pass, a CUDA graph's capture or a compiled function ends
  no step.
- The first step starts the control socket, also in a process without communicators.
"""

from __future__ import annotations

import ctypes
import functools
import os
import threading
from collections import deque
from typing import Any, Callable

from ..waiting import say
from . import allocator

_MOST_OPTIMIZERS = 256


class OptimizerTurns:
    """Finds the optimizer whose step ends a training step.

    Several optimizers step in turn, and a turn is over when an optimizer steps again. The last optimizer of
    the previous turn is expected to end this turn too.
    """

    def __init__(self) -> None:
        self._turn: deque[int] = deque(maxlen=_MOST_OPTIMIZERS)
        self._last_of_turn = 0
        """The id of the optimizer that is expected to end a turn; 0 before the first step."""

    def ends_step(self, optimizer: int) -> bool:
        """Note that the optimizer with this id has stepped. Return whether that ends a training step."""
        if optimizer in self._turn:
            self._last_of_turn = self._turn[-1]
            self._turn.clear()
        self._turn.append(optimizer)
        self._last_of_turn = self._last_of_turn or optimizer
        return optimizer == self._last_of_turn


class _StepEnds(threading.local):
    """Reports the end of each training step to the library.

    Each thread has its own state, since a framework may train in any thread.
    """

    def __init__(self, torch: Any, library: ctypes.CDLL) -> None:
        self._torch = torch
        torch._C._current_graph_task_id()  # private: if it is gone, fail now and not in a step
        self._report_step_end = library.cwsnapStepEnded
        self._report_trim = library.cwsnapTrimmed
        self._report_trim.argtypes = [ctypes.c_uint64] * 3 + [ctypes.c_char_p]
        self._report_trim.restype = None
        self._turns = OptimizerTurns()
        self._in_step = False

    def step(self, original: Callable[..., Any], optimizer: Any, args: Any, kwargs: Any) -> Any:
        if self._in_step:  # an optimizer that another one wraps
            return original(optimizer, *args, **kwargs)
        self._in_step = True
        try:
            loss = original(optimizer, *args, **kwargs)
        finally:
            self._in_step = False

        if not self._may_hold_thread():
            return loss
        is_between_steps = self._turns.ends_step(id(optimizer))
        if is_between_steps:
            wants_trim = self._report_step_end()  # the library holds the thread here if a take asks
            if wants_trim:
                self._trim()
        return loss

    def _may_hold_thread(self) -> bool:
        """Return whether a take may hold this thread here, and free its GPU memory.

        A backward pass still needs its activations, and freeing memory would break a graph's capture.
        """
        torch = self._torch
        if not torch.cuda.is_initialized():
            return False
        in_backward_pass = torch._C._current_graph_task_id() >= 0
        if in_backward_pass:
            return False
        return not torch.cuda.is_current_stream_capturing()

    def _trim(self) -> None:
        try:
            sizes = allocator.trim(self._torch)
            failure = ""
        except Exception as error:  # the take goes on with all bytes, and the job must not get our error
            sizes = (0, 0, 0)
            failure = repr(error)[:200]
        self._report_trim(*sizes, failure.encode(errors="replace"))


def start() -> None:
    """Patch torch's optimizers. If that fails, the job runs without the hook, and says why."""
    try:
        _patch()
    except Exception as error:
        if "CWSNAP_HOOK_FOLDER" in os.environ:  # the owner of a fleet's job has not asked for the hook
            return
        say(
            f"takes will not cut between steps: libcwnccl.so is not preloaded, or torch is too old: {error!r}"
        )


def _patch() -> None:
    import torch

    step_ends = _StepEnds(torch, ctypes.CDLL(None))
    wrap_step = torch.optim.Optimizer.profile_hook_step
    is_traced = torch.compiler.is_dynamo_compiling

    def with_step_end(step: Callable[..., Any]) -> Callable[..., Any]:
        original = wrap_step(step)

        @functools.wraps(original)
        def patched(optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            if is_traced():
                return original(optimizer, *args, **kwargs)
            return step_ends.step(original, optimizer, args, kwargs)

        return patched

    # torch passes the `step` of each class of optimizers through this function, once.
    torch.optim.Optimizer.profile_hook_step = staticmethod(with_step_end)
