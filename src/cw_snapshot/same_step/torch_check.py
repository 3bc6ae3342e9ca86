"""Checks that torch has the private names that the same-step hook uses, before the hook patches anything.

The hook's wrappers use some of them around the script's own calls, where an error would end the job. Others
are used only in a recovery, which is too late to learn that they are gone.

Dynamo, the optimizers and the pipelines take seconds to load, so their names are not checked here. They are
first used under `StepLog.guard`, where an error only turns the hook off.
"""

from __future__ import annotations

import operator
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

_OF_TORCH = (
    "_C._DisableTorchDispatch",
    "_C._current_graph_task_id",
    "_C._distributed_c10d._create_work_from_future",
    "_C._get_dispatch_stack_at",
    "_C._len_torch_dispatch_stack",
    "_C._pop_torch_dispatch_stack",
    "_C._push_on_torch_dispatch_stack",
    "_C.TensorBase.data",
    "_ops.OpOverload",
    "autograd._get_sequence_nr",
    "distributed.distributed_c10d._get_default_store",
    "distributed.distributed_c10d._resolve_process_group",
    "Tensor._fix_weakref",
    "Tensor._version",
)
_OF_A_MODULE = ("_buffers", "_modules", "_parameters")


class _IdleMode(TorchDispatchMode):  # type: ignore[misc]
    def __torch_dispatch__(self, call: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return call(*args, **(kwargs or {}))


def check_private_calls() -> None:
    """Raise an exception if a name is gone, or if a call that no guard covers has changed."""
    operator.attrgetter(*_OF_TORCH)(torch)
    operator.attrgetter(*_OF_A_MODULE)(torch.nn.Module())
    with torch._C._DisableTorchDispatch():
        if torch._C._current_graph_task_id() >= 0:
            raise RuntimeError("torch._C._current_graph_task_id reports a backward pass where none runs")
    mode = _IdleMode()
    with mode:  # torch's own exit clears the stack if one of these calls fails
        top = torch._C._get_dispatch_stack_at(torch._C._len_torch_dispatch_stack() - 1)
        torch._C._pop_torch_dispatch_stack(None)
        torch._C._push_on_torch_dispatch_stack(mode)
    if top is not mode or hasattr(mode, "_mode_key"):
        raise RuntimeError("torch._C._get_dispatch_stack_at does not return the script's modes as it did")
