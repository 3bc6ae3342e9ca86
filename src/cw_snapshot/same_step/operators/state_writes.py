"""The glue's writes of *state*: of weights, their averages and optimizer state.

A large tensor that outlives its step, and that the glue updates in place from the weights alone, is a moving
average (`lerp_`, `mul_` and `add_`, `AveragedModel`). It is rescued like a parameter. The step in which the
hook finds it is a stop. The glue may also write the weights from the weights alone, as `clamp_` does.

A donor's glue may already have written some state in the step after the target. That state is *ahead* when a
replay installs it. The replay leaves out those writes, so that they don't happen twice.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from typing import Any

from ..readers.exported_values import NOT_COMPUTED
from ..state import marks, results
from ..state.training_state import TrainingState
from ..step_log import StepLog
from .calls import OperatorCall


class GlueStateWrites:
    def __init__(self, log: StepLog, state: TrainingState) -> None:
        self._log = log
        self._state = state

    def register(self, tensor: Any, inputs: list[Any], name: str) -> bool:
        """Register that a tensor is about to be written, and return whether it is state.

        A new moving average becomes state here. The step becomes a stop if the average is new, or if the
        write may differ between replicas.
        """
        log = self._log
        storage = marks.storage_of(tensor)
        role = marks.role_of(tensor)
        if is_running_value(tensor, log.step):
            if not _is_same_on_replicas(inputs):
                log.cannot_skip(f"{name} keeps a large running value of gradients or activations")
                return False
            log.cannot_skip(f"{name} begins a moving average of the weights")
            self._state.add_average(storage)
        elif role != "state":
            return False
        # A donor's write may differ from this rank's, so the donor's state could not replace ours.
        elif not _is_same_on_replicas(inputs):
            log.cannot_skip(f"{name} changes the weights outside the optimizer's step")
            log.unusable = log.stop
        return True

    def leave_out(self, name: str, call: OperatorCall, written: list[Any]) -> Any:
        """Run a call only on those written tensors that are no state, and return its usual result."""
        state = self._state
        has_result = bool(call.operator._schema.returns)
        returns_several = len(written) > 1 and has_result
        some_lack_write = any(
            state.writes[key] > state.ahead.get(key, 0) for key in _state_by_storage(written)
        )
        if returns_several or some_lack_write:
            self._log.refuse(f"{name} writes tensors that were rescued at different points of the step")
        other_positions = [index for index, tensor in enumerate(written) if marks.role_of(tensor) != "state"]
        if other_positions:
            self._write_only(other_positions, name, call, written)
        return written[0] if has_result else None

    def update_ahead(self, written: list[Any]) -> None:
        """After `leave_out`, keep state hollow only if the script has not yet caught up with the donor."""
        state = self._state
        for key, tensor in _state_by_storage(written).items():
            if state.writes[key] == state.ahead[key]:
                del state.ahead[key]
            else:
                marks.mark(tensor, marks.HOLLOW)

    def _write_only(
        self, other_positions: list[int], name: str, call: OperatorCall, written: list[Any]
    ) -> None:
        """Run a `_foreach_` operator on only the tensors at `other_positions` of its lists."""
        log = self._log
        # One call for all averages: the small ones are not rescued, so it must still write those.
        if "_foreach_" not in name or len(call.args[0]) != len(written):
            log.refuse(f"{name} writes both rescued tensors and other tensors in one call")
        args = [
            [argument[index] for index in other_positions] if isinstance(argument, list) else argument
            for argument in call.args
        ]
        if marks.HOLLOW in map(marks.level_of, marks.tensors_in(args)):
            log.refuse(f"{name} {NOT_COMPUTED}")
        call.operator(*args, **call.keywords)


def is_running_value(tensor: Any, step: int) -> bool:
    """Tell whether a tensor is a running value, such as a sum over steps.

    That is a tensor which has been tainted since before the last step, and is no state, buffer or gradient.
    """
    if tensor is None or marks.role_of(tensor):
        return False
    return bool(getattr(marks.storage_of(tensor), "cw_step", step) < step - 1)


def derives_from_weights(tensors: list[Any]) -> bool:
    """Tell whether all tainted tensors among these come from the weights, not gradients or activations."""
    return all(
        marks.role_of(tensor) in ("state", "buffer")
        or getattr(marks.storage_of(tensor), "cw_of_weights", False)
        for tensor in tensors
        if marks.level_of(tensor)
    )


def _is_same_on_replicas(tensors: list[Any]) -> bool:
    """Tell whether a write from these inputs is the same on all replicas.

    A large clean tensor may be the rank's own data.
    """
    return derives_from_weights(tensors) and all(
        marks.level_of(tensor) or tensor.numel() <= results.SMALL for tensor in tensors
    )


def _state_by_storage(tensors: list[Any]) -> dict[int, Any]:
    return {id(marks.storage_of(tensor)): tensor for tensor in tensors if marks.role_of(tensor) == "state"}
