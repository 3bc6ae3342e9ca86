"""Runs an optimizer's post-step hooks as glue, for those that keep an average, as ema-pytorch's does.

A replay skips the optimizer's step, and with it the hooks. As glue they run in every step. They then follow
the hooks of all optimizers (`register_optimizer_step_post_hook`), and don't precede them. So only hooks that
would otherwise ban the job are moved.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Callable


def can_move(optimizer: Any) -> bool:
    """Tell whether an optimizer has such hooks, and calls them once: `super().step()` may call them too."""
    steps = (vars(kind).get("step") for kind in type(optimizer).__mro__)
    calling = sum(getattr(one, "hooked", False) for one in steps)
    return bool(optimizer._optimizer_step_post_hooks) and calling == 1


def step_then_hooks(step: Callable[[], Any], optimizer: Any, args: Any, kwargs: Any) -> Any:
    hooks = optimizer._optimizer_step_post_hooks
    optimizer._optimizer_step_post_hooks = OrderedDict()
    try:
        result = step()
    finally:
        optimizer._optimizer_step_post_hooks = hooks
    for hook in hooks.values():
        hook(optimizer, (optimizer, *args), kwargs)
    return result
