"""Makes same-step recovery work with DeepSpeed's ZeRO, stages 1 and 2. It does not import DeepSpeed.

ZeRO shards the optimizer's state, so no survivor has a dead rank's part, and the job needs the mirror. The
mirror covers ZeRO's master weights, because they are the parameters of the torch optimizer that ZeRO wraps.

    DeepSpeed's call                  what a replay does
    the engine's `backward`           skips it as a region, with its reduction of the gradients
    the ZeRO optimizer's `step`       skips it as a region, and sets the optimizer's scalars from the journal
    the rest of the engine's `step`   runs it as glue, so its counters and scheduler advance by themselves

With other optimizers a rank passes the gate before it updates the weights. Here the update comes first,
because the step's record must have the gradient norm and the overflow flag that the update computes. A rank
that waits at the gate has thus changed its weights already, and a rescue must not use them.

The optimizer's attributes other than the norm and the loss scale are compared in each step, apart from its
timers.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any, Callable, Protocol

import torch

from .frameworks import DEEPSPEED_VERSION, deepspeed_version, why_engine_unsupported
from .hook import STEP, RankHook
from .plan import UNWATCHED_STEPS
from .regions import SHARDED_UPDATE
from .state import marks
from .state.objects import SCALARS

_MOST_DEPTH = 5
_NORM = "_global_grad_norm"
"""The optimizer's attribute with the gradient norm. It is journaled with the scalars, whatever its type."""
_JOURNALED_PARTS = ("loss_scaler", "_backward_hook_state")
"""The optimizer's attributes that hold helper objects, whose scalars are journaled too."""
_TIMERS = "timers"
"""The attribute with the optimizer's timers, which differ in every run and so are not compared.

The accepted version of DeepSpeed only starts, stops and logs them.
"""


class RegionPatches(Protocol):
    """What this module uses of `patches._Patches`."""

    hook: RankHook
    journals: bool
    """Whether calls are journaled: from the first gate on, until a ban."""

    @property
    def in_glue(self) -> bool: ...

    def region(self, kind: str) -> AbstractContextManager[None]: ...

    def as_region(self, kind: str, original: Callable[..., Any]) -> Any: ...


class DeepSpeedPatches:
    """Wraps the methods of DeepSpeed's engine and ZeRO optimizer."""

    def __init__(self, patches: RegionPatches) -> None:
        self._patches = patches
        self._hook = patches.hook
        self._is_installed = False
        self._first_unjournaled_state: dict[int, dict[str, Any]] = {}
        """For each ZeRO optimizer, by id: its unjournaled attributes when they were first checked."""

    def install(self) -> None:
        """Patch DeepSpeed's classes, if the script has imported them."""
        if self._is_installed or "deepspeed.runtime.engine" not in sys.modules:
            return
        self._is_installed = True
        engine_class = sys.modules["deepspeed.runtime.engine"].DeepSpeedEngine
        # Check the configuration in the engine's step. Our other wrappers may never see the engine of a
        # pipeline, or of a script that calls the model directly.
        name = "_take_model_step" if hasattr(engine_class, "_take_model_step") else "step"
        setattr(engine_class, name, self._as_checked(getattr(engine_class, name)))
        # With another version, that check bans the job.
        if deepspeed_version() != DEEPSPEED_VERSION:
            return
        optimizer_class = sys.modules["deepspeed.runtime.zero.stage_1_and_2"].DeepSpeedZeroOptimizer
        fragment_class = sys.modules["deepspeed.utils.tensor_fragment"].tensor_fragment
        engine_class.backward = self._as_backward(engine_class.backward)
        optimizer_class.step = self._as_step(optimizer_class.step)
        fragment_class.get_lp_grad_fragment = self._as_gradient_reader(fragment_class.get_lp_grad_fragment)
        # This tells `why_engine_unsupported` that the patches are in place.
        engine_class.cw_adapted = True

    @property
    def _is_following(self) -> bool:
        """Whether the hook handles a call made now: from the glue of a distributed job without a ban."""
        return self._patches.in_glue and not self._hook.ban and torch.distributed.get_world_size() > 1

    def _as_checked(self, original: Callable[..., Any]) -> Any:
        """Wrap a method of the engine so that it bans a job whose configuration is not supported."""

        @functools.wraps(original)
        def patched(engine: Any, *args: Any, **kwargs: Any) -> Any:
            if self._is_following:
                with self._hook.log.guard:
                    why = why_engine_unsupported(engine, mirrored=bool(self._hook.mirror))
                    if why:
                        self._hook.log.forbid(why, at_line=False)
            return original(engine, *args, **kwargs)

        return patched

    def _as_backward(self, original: Callable[..., Any]) -> Any:
        """Wrap the engine's `backward` as a region, and mark the reduced gradients as tainted."""
        region = self._patches.as_region("backward", original)

        @functools.wraps(original)
        def patched(engine: Any, *args: Any, **kwargs: Any) -> Any:
            # Register the engine as a model. The hook has not seen it yet if the script calls the inner model
            # directly.
            if self._is_following:
                self._hook.meet(engine)
            result = region(engine, *args, **kwargs)
            if self._is_following:
                with self._hook.log.guard:
                    for gradient in marks.tensors_in(getattr(engine.optimizer, "averaged_gradients", ())):
                        marks.mark(gradient, marks.TAINTED, "gradient")
            return result

        return patched

    def _as_gradient_reader(self, original: Callable[..., Any]) -> Any:
        """Wrap DeepSpeed's access to a gradient, so that no replay skips a step that uses it."""

        @functools.wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            # A skipped backward pass leaves no gradients in the partitions, not even placeholders.
            if self._is_following:
                self._hook.log.cannot_skip("the script reads a gradient from DeepSpeed's partitions")
            return original(*args, **kwargs)

        return patched

    def _as_step(self, original: Callable[..., Any]) -> Any:
        @functools.wraps(original)
        def patched(zero_optimizer: Any, *args: Any, **kwargs: Any) -> None:
            update = functools.partial(original, zero_optimizer, *args, **kwargs)
            if self._is_following:
                self._step(zero_optimizer, update)
            else:
                update()

        return patched

    def _step(self, zero_optimizer: Any, update: Callable[[], Any]) -> None:
        """Run or skip ZeRO's update, and then pass the gate. `update` is DeepSpeed's own `step`."""
        hook = self._hook
        log = hook.log

        def update_and_report() -> list[dict[str, Any]]:
            update()
            return list(map(_scalars, _journaled_objects(zero_optimizer)))

        hook.meet_optimizer(zero_optimizer.optimizer)
        with self._patches.region(STEP):
            # Tell later rescues not to use the weights until this step ends. A rescue that has begun never
            # releases the lock, so the rank waits here with its weights unchanged.
            with hook.state.lock:
                log.unusable = "DeepSpeed updates the weights together with the other ranks"
            # The mirror may still be copying the old weights from the GPU.
            hook.state.await_copy()
            if self._patches.journals:
                scalars = hook.regions.run(SHARDED_UPDATE, update_and_report, ())
                if log.skipping:  # the update has not run, so set what it left in the first run
                    for owner, values in zip(_journaled_objects(zero_optimizer), scalars):
                        vars(owner).update(values)
            else:
                update()
            # The optimizer builds its state in the job's first steps, which no replay skips.
            if not log.skipping and log.step >= UNWATCHED_STEPS - 1:
                with log.guard:
                    self._check_unjournaled_state(zero_optimizer)
            # The weights are updated already. This only passes the gate and ends the step.
            with hook.stepping(zero_optimizer.optimizer, update=lambda: None):
                pass

    def _check_unjournaled_state(self, zero_optimizer: Any) -> None:
        """Ban the job if an attribute of the optimizer that is not journaled differs from step to step.

        A replay would leave such an attribute at its old value. An option of DeepSpeed that we have not
        tested may keep a counter there.
        """
        current_state = {}
        for owner in _journaled_objects(zero_optimizer):
            for name in vars(owner).keys() - {*_scalars(owner), *_JOURNALED_PARTS, _TIMERS}:
                leaves = _plain_leaves(vars(owner)[name], {id(zero_optimizer)}, _MOST_DEPTH)
                current_state[f"{type(owner).__name__}.{name}"] = list(leaves)
        first_state = self._first_unjournaled_state.setdefault(id(zero_optimizer), current_state)
        if current_state != first_state:
            name = min(
                key
                for key in {*current_state, *first_state}
                if current_state.get(key) != first_state.get(key)
            )
            self._hook.log.forbid(f"{name} changes from step to step, and is not mirrored", at_line=False)


def _journaled_objects(zero_optimizer: Any) -> list[Any]:
    """Return the objects whose scalars a replay sets after each update."""
    return [zero_optimizer, *(getattr(zero_optimizer, name) for name in _JOURNALED_PARTS)]


def _scalars(owner: Any) -> dict[str, Any]:
    return {
        name: attribute
        for name, attribute in vars(owner).items()
        if type(attribute) in SCALARS or name == _NORM
    }


def _plain_leaves(value: Any, visited_ids: set[int], depth: int) -> Iterator[str]:
    """Yield the scalars in containers and in DeepSpeed's own objects, and the class of anything else."""
    if type(value) in SCALARS:
        yield repr(value)
        return
    yield type(value).__name__
    if not depth or id(value) in visited_ids:
        return
    if isinstance(value, (torch.nn.Module, torch.optim.Optimizer)):
        return
    visited_ids.add(id(value))
    if type(value).__module__.startswith("deepspeed.") and not isinstance(value, (dict, list)):
        value = getattr(value, "__dict__", ())
    if isinstance(value, (dict, list, tuple, set)):
        children = value.values() if isinstance(value, dict) else value
        for child in children:
            yield from _plain_leaves(child, visited_ids, depth - 1)
