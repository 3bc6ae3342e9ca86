"""Learns what a step needs of the steps before it, in a script whose optimizers step in turn.

    nothing             a replay can end before that step, as with one optimizer
    finished gradients  Muon beside AdamW. They are held until their optimizer steps, and are rescued
    anything else       a GAN's graph, or gradients that change again. No replay can end before that step

What has once followed an optimizer's step is expected after each of its steps. Where that is too hopeful, the
replay meets a hollow tensor and is refused.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from . import marks

_MOST_TURNS = 16
_FIRST_WALKS = 64
_WALK_EVERY = 17
"""A walk through a graph costs milliseconds. A prime, so that no pass of an iteration is always left out."""
_GRAPH = "a backward pass uses a graph from before another optimizer's step"
_CHANGED = "gradients from before one optimizer's step are used again before the next one"


class _Turn(NamedTuple):
    step: int
    optimizer: int
    """Its position."""
    next_node: int
    """The sequence number of autograd's first node after that step."""


class _LeftGradient:
    """A gradient that has outlived a step."""

    def __init__(self, parameter: Any, step: int) -> None:
        self.parameter = parameter
        self._gradient = weakref.ref(parameter.grad)
        self._step = step
        self.storage = id(marks.storage_of(parameter.grad))
        self.outlived: set[int] = set()
        """The optimizers that have stepped since."""
        self.touched = False

    def remains(self) -> bool:
        gradient = self.parameter.grad
        if gradient is None or gradient is not self._gradient():
            return False
        return bool(getattr(marks.storage_of(gradient), "cw_cleared", 0) <= self._step)


class OptimizerOrder:
    """Follows the order of the optimizers. With a single optimizer it does nothing else."""

    def __init__(self, lock: threading.Lock) -> None:
        """:param lock: a rescue holds it, so that the held gradients stay as they are."""
        self._lock = lock
        self._turns: deque[_Turn] = deque(maxlen=_MOST_TURNS)
        self._several = False
        self._left: dict[int, _LeftGradient] = {}
        self._touched: set[int] = set()
        """The storages of the gradients that the glue has used in this step."""
        self._needed: dict[int, set[int]] = {}
        """For each optimizer, the parameters whose gradients a later step takes as they are, by id."""
        self._blocked: dict[int, str] = {}
        self._walks: Counter[int] = Counter()
        self.held: dict[int, Any] = {}
        """The gradients that belong to the state after the last step, by the id of their parameter."""

    @property
    def why_no_target(self) -> str:
        """Why no replay can go on from the last step, or ""."""
        return self._blocked.get(self._turns[-1].optimizer, "") if self._turns else ""

    def ends_with(self, optimizer: int) -> bool:
        """Tell whether an optimizer's step ends an iteration, so that the next step needs nothing of it."""
        return optimizer not in self._blocked and optimizer not in self._needed

    @property
    def doubt(self) -> str:
        why = next(filter(None, (self._blocked.get(one.optimizer) for one in self._turns.copy())), "")
        return why and f"{why}, so a death between the two optimizers' steps is a rollback"

    def all_stepped_after(self, step: int) -> bool:
        """Tell whether each optimizer in use has stepped since, and so has dropped its old gradients."""
        return {one.optimizer for one in self._turns} == {t.optimizer for t in self._turns if t.step > step}

    def note_inputs(self, tensors: Sequence[Any]) -> None:
        """Call this before the glue or a region uses these."""
        if self._left:
            used = {id(marks.storage_of(one)) for one in tensors if marks.role_of(one) == "gradient"}
            self._touched |= used
            if used and any(id(marks.storage_of(one)) in used for one in self.held.values()):
                self._release()

    def note_change_of_gradients(self) -> None:
        """Call this before a region that may change any gradient."""
        self._release()
        self._left = {key: one for key, one in self._left.items() if one.remains()}
        for one in self._left.values():
            one.touched = True

    def note_backward(self, roots: Sequence[Any]) -> None:
        if not self._several or self.why_no_target:
            return
        last = self._turns[-1].optimizer
        self._walks[last] += 1
        if self._walks[last] <= _FIRST_WALKS or self._walks[last] % _WALK_EVERY == 0:
            oldest = _oldest_node(roots)
            self._blocked.update((one.optimizer, _GRAPH) for one in self._turns if oldest < one.next_node)

    def note_gate(self, optimizer: Any) -> None:
        """Learn which gradients from earlier steps an optimizer is about to use."""
        for parameter in _parameters(optimizer) if self._left else ():
            left = self._left.pop(id(parameter), None)
            if left and left.remains():
                for earlier in left.outlived:
                    if left.touched or left.storage in self._touched:
                        self._blocked.setdefault(earlier, _CHANGED)
                    else:
                        self._needed.setdefault(earlier, set()).add(id(parameter))

    def end_step(self, step: int, optimizer: int, parameters: Sequence[Any]) -> None:
        """The caller holds the lock.

        :param parameters: none after a skipped step, whose gradients say nothing.
        """
        self._turns.append(_Turn(step, optimizer, torch.autograd._get_sequence_nr()))
        self._several = any(one.optimizer != optimizer for one in self._turns)
        earlier = self._left
        self._left = {}
        for parameter in parameters if self._several else ():
            # The hook does not follow those of the first step, and would not see them cleared.
            if parameter.grad is not None and marks.role_of(parameter.grad):
                left = earlier.get(id(parameter))
                if left and left.remains():
                    left.touched |= left.storage in self._touched
                else:
                    left = _LeftGradient(parameter, step)
                left.outlived.add(optimizer)
                self._left[id(parameter)] = left
        self._touched = set()
        needed = () if self.why_no_target else self._needed.get(optimizer, ())
        self.held = {key: self._left[key].parameter.grad for key in needed if key in self._left}

    def _release(self) -> None:
        if self.held:
            with self._lock:
                self._blocked[self._turns[-1].optimizer] = _CHANGED
                self.held = {}


def _parameters(optimizer: Any) -> list[Any]:
    return [one for group in optimizer.param_groups for one in group["params"]]


def _oldest_node(roots: Sequence[Any]) -> float:
    """Return the lowest sequence number in the graph of these tensors. Those of leaves are the highest."""
    todo = [one.grad_fn for one in roots]
    seen = set()
    while todo:
        node = todo.pop()
        if node is not None and node not in seen:
            seen.add(node)
            todo += (following for following, _ in node.next_functions)
    return float(min((node._sequence_nr() for node in seen), default=float("inf")))
