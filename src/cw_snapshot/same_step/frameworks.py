"""What the hook knows of particular libraries. It imports none of them.

`fully_shard` over all ranks and `ZeroRedundancyOptimizer` are banned in the first step unless the job has the
mirror, since their state has no replica. `FullyShardedDataParallel`, DeepSpeed, and a DDP communication hook
with its own state are always banned, since the hook can't rescue that state.
"""

from __future__ import annotations

import functools
import math
import sys
from contextlib import AbstractContextManager
from typing import Any, Callable

import torch
from torch.utils._pytree import tree_map_only

from .state.training_state import TrainingState

_NO_REPLICA = "so the part on a dead node has no replica; start the job with `--mirror`"


def _classes(value: Any) -> dict[str, type]:
    return {kind.__name__: kind for kind in type(value).__mro__}


def why_unsupported(state: TrainingState, *, mirrored: bool) -> str:
    """Return why no death of this job could be survived, or ""."""
    world = torch.distributed.get_world_size()
    if not mirrored and any("ZeroRedundancyOptimizer" in _classes(one) for one in state.optimizers):
        return f"ZeroRedundancyOptimizer shards the optimizer's state over all ranks, {_NO_REPLICA}"
    for module in state.modules:
        if name := next(
            (n for n in ("FullyShardedDataParallel", "DeepSpeedEngine") if n in _classes(module)), ""
        ):
            return f"{name} keeps weights where the hook can't rescue them; DDP and `fully_shard` work"
        if any(
            one is not None and not isinstance(one, torch.distributed.ProcessGroup)
            for _, one in _hooks(module)
        ):
            return "DDP has a communication hook with a state of its own, which is not rescued"
        for name, parameter in module._parameters.items():
            if not mirrored and hasattr(parameter, "placements"):
                sizes = zip(parameter.device_mesh.shape, parameter.placements)
                if math.prod(size for size, place in sizes if not place.is_replicate()) == world:
                    return (
                        f"{type(module).__name__}.{name} is sharded over all ranks, {_NO_REPLICA}, "
                        "or give `fully_shard` a mesh of two dimensions (HSDP)"
                    )
    return ""


def is_plain_optimizer(optimizer: Any) -> bool:
    """Tell whether an optimizer's step runs only torch's own code."""
    everywhere = sys.modules["torch.optim.optimizer"]
    return type(optimizer).__module__.startswith("torch.optim.") and not (
        optimizer._optimizer_step_pre_hooks
        or optimizer._optimizer_step_post_hooks
        or everywhere._global_optimizer_pre_hooks
        or everywhere._global_optimizer_post_hooks
    )


def _hooks(module: Any) -> Any:
    return vars(module).get("_comm_hooks", ())


def adapt(module: Any, repeated: Callable[[Any, str, Any, Any], AbstractContextManager[None]]) -> None:
    """Report a LightningModule's calls of `log`, which change the Trainer's state from inside a region."""
    base: Any = _classes(module).get("LightningModule")
    if base is None or hasattr(base.log, "cw_adapted"):
        return
    plain = base.log

    @functools.wraps(plain)
    def log(self: Any, *args: Any, **kwargs: Any) -> Any:
        copies = tree_map_only(torch.Tensor, lambda one: one.detach().clone(), (args, kwargs))
        with repeated(self, "log", *copies):
            return plain(self, *args, **kwargs)

    vars(log)["cw_adapted"] = True
    base.log = log
