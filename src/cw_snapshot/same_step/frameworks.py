"""What the same-step hook knows of particular training libraries. It imports none of them.

These shard their state, so that no survivor has a dead rank's part. They are banned unless the job has the
mirror: `fully_shard` over all ranks, `ZeroRedundancyOptimizer`, and DeepSpeed's ZeRO in stages 1 and 2.

These keep state that a rescue can't reach, and are always banned: `FullyShardedDataParallel`, other modes and
versions of DeepSpeed, and a DDP communication hook with its own state.

The attribute `cw_adapted` marks a library's class or function that the hook has patched.

The terms are defined in `same_step/__init__.py`.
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
from .step_log import StepLog

_NO_REPLICA = "so the part on a dead node has no replica; start the job with `--mirror`"
DEEPSPEED_VERSION = "0.20.4"
"""The only version that we have tested. What a replay may skip depends on DeepSpeed's internals."""
_DEEPSPEED_OPTIONS = {
    "zero_cpu_offload": "offloading",
    "zero_optimization_partition_weights": "ZeRO stage 3",
    "random_ltd_enabled": "random-LTD",
    "curriculum_enabled_legacy": "curriculum learning",
    "is_deepcompile_enabled": "DeepCompile",
}
"""The engine's methods that tell of options with state which a replay would lack."""


def _classes_by_name(instance: Any) -> dict[str, type]:
    return {base.__name__: base for base in type(instance).__mro__}


def why_unsupported(state: TrainingState, *, mirrored: bool) -> str:
    """Return why no death of this job could be survived, or ""."""
    world = torch.distributed.get_world_size()
    if not mirrored and any(
        "ZeroRedundancyOptimizer" in _classes_by_name(optimizer) for optimizer in state.optimizers
    ):
        return f"ZeroRedundancyOptimizer shards the optimizer's state over all ranks, {_NO_REPLICA}"
    for module in state.modules:
        if "FullyShardedDataParallel" in _classes_by_name(module):
            return (
                "FullyShardedDataParallel keeps weights where the hook can't rescue them; "
                "DDP and `fully_shard` work"
            )
        if "DeepSpeedEngine" in _classes_by_name(module):
            why = why_engine_unsupported(module, mirrored=mirrored)
            if why:
                return why
        if _has_stateful_communication_hook(module):
            return "DDP has a communication hook with a state of its own, which is not rescued"
        for name, parameter in module._parameters.items():
            if not mirrored and _is_sharded_over_all(parameter, world):
                return (
                    f"{type(module).__name__}.{name} is sharded over all ranks, {_NO_REPLICA}, "
                    "or give `fully_shard` a mesh of two dimensions (HSDP)"
                )
    return ""


def _is_sharded_over_all(parameter: Any, world: int) -> bool:
    """Tell whether a parameter is a DTensor of which each of the `world` ranks has another part."""
    if not hasattr(parameter, "placements"):
        return False
    dimensions = zip(parameter.device_mesh.shape, parameter.placements)
    shards: int = math.prod(size for size, placement in dimensions if not placement.is_replicate())
    return shards == world


def deepspeed_version() -> str:
    """Return the version that the script has imported. A build from git has its commit after a `+`."""
    return str(getattr(sys.modules.get("deepspeed"), "__version__", "of an unknown version"))


def why_engine_unsupported(engine: Any, *, mirrored: bool) -> str:
    """Return why no death of a job with this engine of DeepSpeed could be survived, or ""."""
    if deepspeed_version() != DEEPSPEED_VERSION:
        return (
            f"DeepSpeed {deepspeed_version()} may keep state where the hook can't rescue it; "
            f"install deepspeed=={DEEPSPEED_VERSION}, whose ZeRO stages 1 and 2 work with `--mirror`"
        )
    engine_class = type(engine)
    optimizer_name = type(engine.optimizer).__name__
    causes = [
        option
        for method, option in _DEEPSPEED_OPTIONS.items()
        if hasattr(engine_class, method) and getattr(engine, method)()
    ]
    is_patched_engine = engine_class.__name__ == "DeepSpeedEngine" and hasattr(engine_class, "cw_adapted")
    if not is_patched_engine:
        causes.append(engine_class.__name__)
    if optimizer_name != "DeepSpeedZeroOptimizer":
        causes.append(optimizer_name if engine.zero_optimization() else "ZeRO stage 0")
    if causes:
        return (
            f"DeepSpeed with {causes[0]} keeps state where the hook can't rescue it; "
            "ZeRO stages 1 and 2 work with `--mirror`"
        )
    return "" if mirrored else f"DeepSpeed's ZeRO shards the optimizer's state over all ranks, {_NO_REPLICA}"


def prepare_step(optimizer: Any, log: StepLog) -> None:
    """Prepare a step of ZeroRedundancyOptimizer. Call this before each gate, also in a skipped step."""
    if "ZeroRedundancyOptimizer" not in _classes_by_name(optimizer):
        return
    if optimizer._overlap_with_ddp:
        log.forbid("ZeroRedundancyOptimizer with `overlap_with_ddp` updates the weights in the backward pass")
        return
    # A rescue can't finish this step on one rank alone, so it must not use this rank's weights.
    log.unusable = "ZeroRedundancyOptimizer updates the weights together with the other ranks"
    # Its step begins with this too, but a replay skips that step.
    optimizer._sync_param_groups(optimizer.param_groups, optimizer.optim.param_groups)


def is_plain_optimizer(optimizer: Any) -> bool:
    """Tell whether an optimizer's step runs only torch's own code."""
    optimizer_module = sys.modules["torch.optim.optimizer"]
    if not type(optimizer).__module__.startswith("torch.optim."):
        return False
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        return False
    return not (optimizer_module._global_optimizer_pre_hooks or optimizer_module._global_optimizer_post_hooks)


def _has_stateful_communication_hook(module: Any) -> bool:
    """Tell whether a DDP module has a communication hook whose state is more than a process group."""
    return any(
        hook_state is not None and not isinstance(hook_state, torch.distributed.ProcessGroup)
        for _, hook_state in vars(module).get("_comm_hooks", ())
    )


def adapt(module: Any, repeated: Callable[[Any, str, Any, Any], AbstractContextManager[None]]) -> None:
    """Have a replay repeat a LightningModule's calls of `log`, which change the Trainer inside a region.

    :param repeated: `RegionRunner.repeated`, which journals such a call.
    """
    base: Any = _classes_by_name(module).get("LightningModule")
    if base is None or hasattr(base.log, "cw_adapted"):
        return
    original = base.log

    @functools.wraps(original)
    def log(self: Any, *args: Any, **kwargs: Any) -> Any:
        copies = tree_map_only(torch.Tensor, lambda tensor: tensor.detach().clone(), (args, kwargs))
        with repeated(self, "log", *copies):
            return original(self, *args, **kwargs)

    vars(log)["cw_adapted"] = True
    base.log = log
