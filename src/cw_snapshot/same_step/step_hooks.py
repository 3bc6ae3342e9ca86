"""Moves the hooks that a script has registered on an optimizer out of the optimizer's step.

A replay skips that step, and would skip the hooks with it. A *moved* hook is hidden from torch, and called
here before or after the step, as glue.

Pre-step hooks, such as one that balances experts, are moved before the gate. The step's record then has the
buffers as they leave them. All ranks move them, whatever the hooks do on each: a hook may call a collective,
which a rank that already waits at the gate could not join.

Post-step hooks may keep an average, as ema-pytorch's does. Moving them changes their order: they then run
after the global hooks (`register_optimizer_step_post_hook`), not before. So they are moved only if they would
otherwise ban the job.

A pre-step hook that writes gradients into the weights stays in the step. A post-step hook is moved only if it
writes an average or a buffer in the first four steps.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Callable

from .plan import UNWATCHED_STEPS
from .step_log import StepLog

_PRE = "_optimizer_step_pre_hooks"
_POST = "_optimizer_step_post_hooks"


class StepHooks:
    """Decides which hooks run outside their optimizer's step, and runs them there."""

    def __init__(self, log: StepLog) -> None:
        self._log = log
        self._post_as_glue: set[int] = set()
        """The ids of the optimizers whose post-step hooks run after the step."""
        self._pre_in_step: set[int] = set()
        """The ids of the optimizers whose pre-step hooks must stay within the step."""

    def move_post_hooks(self, optimizer: Any) -> bool:
        """Run an optimizer's post-step hooks as glue from now on. Tell whether that changes anything.

        This works only in the job's first steps, which no replay skips. The hooks have just run inside the
        step, and it is too late to make that step a stop.
        """
        if id(optimizer) in self._post_as_glue or self._log.step > UNWATCHED_STEPS:
            return False
        if not _can_move(optimizer, _POST):
            return False
        self._post_as_glue.add(id(optimizer))
        return True

    def run(self, step: Callable[[Any, Any], Any], optimizer: Any, args: Any, kwargs: Any) -> Any:
        """Call `step(args, kwargs)` between the hooks that run as glue."""
        moved = [_POST] if id(optimizer) in self._post_as_glue else []
        if self._moves_pre_hooks(optimizer):
            moved.append(_PRE)
            args, kwargs = self._run_pre_hooks(optimizer, args, kwargs)
        if not moved:
            return step(args, kwargs)
        with _hidden(optimizer, moved):
            loss = step(args, kwargs)
        if _POST in moved:
            for hook in getattr(optimizer, _POST).values():
                hook(optimizer, (optimizer, *args), kwargs)
        return loss

    def _moves_pre_hooks(self, optimizer: Any) -> bool:
        with self._log.guard:
            if _can_move(optimizer, _PRE) and id(optimizer) not in self._pre_in_step:
                # Global pre-step hooks run within the step, and must stay ahead of the optimizer's own.
                return not sys.modules["torch.optim.optimizer"]._global_optimizer_pre_hooks
        return False

    def _run_pre_hooks(self, optimizer: Any, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """Return the step's arguments, which a hook may replace."""
        unusable_before = self._log.unusable
        args = (optimizer, *args)
        for hook in getattr(optimizer, _PRE).values():
            new_arguments = hook(optimizer, args, kwargs)
            if new_arguments is not None:
                args, kwargs = new_arguments
        # A new reason in `unusable` means that the hooks have changed the weights as only the step may, such
        # as from gradients. So they stay inside the step from now on.
        if self._log.unusable != unusable_before:
            self._pre_in_step.add(id(optimizer))
        return args[1:], kwargs


def _can_move(optimizer: Any, name: str) -> bool:
    """Tell whether an optimizer has such hooks, and calls them once: `super().step()` may call them too."""
    if not getattr(optimizer, name):
        return False
    # torch sets `hooked` on each class's `step` that it has wrapped to call the hooks.
    steps = (vars(base).get("step") for base in type(optimizer).__mro__)
    return sum(getattr(step, "hooked", False) for step in steps) == 1


@contextmanager
def _hidden(optimizer: Any, names: list[str]) -> Iterator[None]:
    """Keep torch from calling these hooks in the body."""
    originals = {name: getattr(optimizer, name) for name in names}
    for name in names:
        setattr(optimizer, name, OrderedDict())
    try:
        yield
    finally:
        for name, hooks in originals.items():
            hooks.update(getattr(optimizer, name))  # a closure may have registered more
            setattr(optimizer, name, hooks)
