"""Learns after which optimizer's step a replay can end, in a script whose optimizers step in turn.

Each step of any optimizer counts as a step. The step after the target is computed, so all that it needs from
earlier steps must be rescued:

    the next step needs               example             so
    nothing                           a single optimizer  the step can be a target
    finished gradients, unchanged     Muon beside AdamW   it can, and these are `held` for a rescue
    a graph, or gradients to change   a GAN               it can't: the optimizer is `_blocked`

In each step the `note_*` methods observe the script, `note_gate` judges the gradients left over from earlier
steps, and `end_step` lists the new leftovers. An optimizer is known by its position among all optimizers.

What has once followed an optimizer's step is expected after each of its steps. If a step needs more than
that, the replay meets a hollow tensor and is refused.

The proof of a replay lasts until each optimizer has stepped.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from . import marks
from .weights.optimizers import parameters_of

_MOST_TURNS = 16
_FIRST_WALKS = 64
_WALK_EVERY = 17
"""A walk through a graph costs milliseconds. A prime, so that no pass of an iteration is always left out."""
_WHY_GRAPH = "a backward pass uses a graph from before another optimizer's step"
_WHY_CHANGED = "gradients from before one optimizer's step are used again before the next one"


class _Turn(NamedTuple):
    """One step of one optimizer."""

    step: int
    optimizer: int
    """Its position."""
    next_node: int
    """The sequence number of autograd's first node after that step."""


class _LeftoverGradient:
    """A gradient that has outlived a step."""

    def __init__(self, parameter: Any, step: int) -> None:
        self.parameter = parameter
        self._gradient = weakref.ref(parameter.grad)
        self._step = step
        self.storage = id(marks.storage_of(parameter.grad))
        self.outlived: set[int] = set()
        """The optimizers that have stepped since."""
        self.touched = False
        """Whether the glue or a region may have used or changed it since."""

    def remains(self) -> bool:
        """Tell whether the parameter still has this gradient, and the script has not zeroed it."""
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
        self._has_several_optimizers = False
        self._leftovers: dict[int, _LeftoverGradient] = {}
        self._touched_storages: set[int] = set()
        """The storages of the gradients that the glue has used in this step."""
        self._needed_gradients: dict[int, set[int]] = {}
        """For each optimizer, the parameters whose gradients a later step takes as they are, by id."""
        self._blocked: dict[int, str] = {}
        """For each optimizer after whose step no replay can end, the reason."""
        self._backward_passes: Counter[int] = Counter()
        """The number of backward passes that have followed each optimizer's steps."""
        self.held: dict[int, Any] = {}
        """The gradients that belong to the state after the last step, by the id of their parameter."""

    @property
    def why_no_target(self) -> str:
        """Why no replay can go on from the last step, or ""."""
        return self._blocked.get(self._turns[-1].optimizer, "") if self._turns else ""

    def ends_with(self, optimizer: int) -> bool:
        """Tell whether an optimizer's step ends an iteration, so that the next step needs nothing of it."""
        return optimizer not in self._blocked and optimizer not in self._needed_gradients

    @property
    def doubt(self) -> str:
        """Why a death after the step of some optimizer in use would be a rollback, or ""."""
        for turn in self._turns.copy():
            why = self._blocked.get(turn.optimizer)
            if why:
                return f"{why}, so a death between the two optimizers' steps is a rollback"
        return ""

    def all_stepped_after(self, step: int) -> bool:
        """Tell whether each optimizer in use has stepped since, and so has dropped its old gradients."""
        in_use = {turn.optimizer for turn in self._turns}
        stepped_since = {turn.optimizer for turn in self._turns if turn.step > step}
        return in_use == stepped_since

    def note_inputs(self, tensors: Sequence[Any]) -> None:
        """Note the gradients among these tensors. Call this before the glue or a region uses them."""
        if self._leftovers:
            used_storages = {
                id(marks.storage_of(tensor)) for tensor in tensors if marks.role_of(tensor) == "gradient"
            }
            self._touched_storages |= used_storages
            if used_storages and any(
                id(marks.storage_of(gradient)) in used_storages for gradient in self.held.values()
            ):
                self._give_up_held_gradients()

    def note_change_of_gradients(self) -> None:
        """Call this before a region that may change any gradient."""
        self._give_up_held_gradients()
        self._leftovers = {key: leftover for key, leftover in self._leftovers.items() if leftover.remains()}
        for leftover in self._leftovers.values():
            leftover.touched = True

    def note_backward(self, roots: Sequence[Any]) -> None:
        """Check whether a backward pass from these tensors uses a graph from before an optimizer's step."""
        if not self._has_several_optimizers or self.why_no_target:
            return
        last_optimizer = self._turns[-1].optimizer
        self._backward_passes[last_optimizer] += 1
        passes = self._backward_passes[last_optimizer]
        is_walk_due = passes <= _FIRST_WALKS or passes % _WALK_EVERY == 0
        if is_walk_due:
            oldest = _oldest_node(roots)
            self._blocked.update(
                (turn.optimizer, _WHY_GRAPH) for turn in self._turns if oldest < turn.next_node
            )

    def note_gate(self, optimizer: Any) -> None:
        """Learn which gradients from earlier steps an optimizer is about to use."""
        if not self._leftovers:
            return
        for parameter in parameters_of(optimizer):
            leftover = self._leftovers.pop(id(parameter), None)
            if leftover and leftover.remains():
                for earlier_optimizer in leftover.outlived:
                    if leftover.touched or leftover.storage in self._touched_storages:
                        self._blocked.setdefault(earlier_optimizer, _WHY_CHANGED)
                    else:
                        self._needed_gradients.setdefault(earlier_optimizer, set()).add(id(parameter))

    def end_step(self, step: int, optimizer: int, parameters: Sequence[Any]) -> None:
        """Note the gradients that outlive this step, and hold those that are needed. The caller has the lock.

        :param parameters: none after a skipped step, whose gradients say nothing.
        """
        self._turns.append(_Turn(step, optimizer, next_node=torch.autograd._get_sequence_nr()))
        self._has_several_optimizers = any(turn.optimizer != optimizer for turn in self._turns)
        earlier_leftovers = self._leftovers
        self._leftovers = {}
        followed_parameters = parameters if self._has_several_optimizers else ()
        for parameter in followed_parameters:
            # A gradient of the job's first step has no role mark. The hook would not see it being zeroed, so
            # it is left out.
            if parameter.grad is not None and marks.role_of(parameter.grad):
                leftover = earlier_leftovers.get(id(parameter))
                if leftover and leftover.remains():
                    leftover.touched |= leftover.storage in self._touched_storages
                else:
                    leftover = _LeftoverGradient(parameter, step)
                leftover.outlived.add(optimizer)
                self._leftovers[id(parameter)] = leftover
        self._touched_storages = set()
        needed = () if self.why_no_target else self._needed_gradients.get(optimizer, ())
        self.held = {key: self._leftovers[key].parameter.grad for key in needed if key in self._leftovers}

    def _give_up_held_gradients(self) -> None:
        """Give up the held gradients, which may change now. No replay can then end at the last step."""
        if self.held:
            with self._lock:
                self._blocked[self._turns[-1].optimizer] = _WHY_CHANGED
                self.held = {}


def _oldest_node(roots: Sequence[Any]) -> float:
    """Return the lowest sequence number in the graph of these tensors. Those of leaves are the highest."""
    todo = [root.grad_fn for root in roots]
    visited = set()
    while todo:
        node = todo.pop()
        if node is not None and node not in visited:
            visited.add(node)
            todo += (following for following, _ in node.next_functions)
    return float(min((node._sequence_nr() for node in visited), default=float("inf")))
