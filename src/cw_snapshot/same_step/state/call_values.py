"""What goes into a region and what comes out, in forms that another run can compare and rebuild.

A region is a heavy call, such as a forward pass. A same-step recovery skips it: it checks that the arguments
are those in the journal, and unpickles the recorded result (docs/internals/same-step.md).
"""

from __future__ import annotations

import dataclasses
import io
import pickle
import types
import zlib
from collections.abc import Mapping
from typing import Any

import torch

from . import marks, results
from .objects import SCALARS, is_users_object
from .training_state import TrainingState
from .watch import ABSENT

_MOST_DEPTH = 8


def flatten(value: Any, leaves: list[Any], depth: int = 0) -> list[Any]:
    """Add all that a region's arguments hold to `leaves`: keys, lengths, and what has no parts."""
    is_leaf = type(value) in SCALARS or isinstance(value, (torch.Tensor, torch.nn.Module))
    if is_leaf or depth > _MOST_DEPTH:
        leaves.append(value)
    elif isinstance(value, (list, tuple)):
        leaves.append(len(value))
        for element in value:
            flatten(element, leaves, depth + 1)
    elif isinstance(value, Mapping):
        flatten([part for pair in value.items() for part in pair], leaves, depth)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        flatten([getattr(value, field.name, None) for field in dataclasses.fields(value)], leaves, depth)
    elif is_users_object(value):
        flatten(vars(value), leaves, depth)
    else:
        leaves.append(value)
    return leaves


def plain_value(leaf: Any) -> Any:
    """Return what is compared of a leaf that is no tensor: its value if it is plain, or else its class."""
    if type(leaf) in SCALARS:
        return repr(leaf)
    is_numpy_value = type(leaf).__module__ == "numpy" and hasattr(leaf, "tobytes")
    if is_numpy_value and not leaf.dtype.hasobject:  # the bytes of objects are addresses, which differ by run
        return zlib.crc32(leaf.tobytes())
    return type(leaf).__name__


def _is_dtensor(value: Any) -> bool:
    return marks.local(value) is not value


def _from_local(dtensor_class: Any, tensor: Any, mesh: Any, layout: Any, requires_grad: bool) -> Any:
    """Rebuild a pickled DTensor from its local part. Journals name this function."""
    placements, shape, stride = layout
    # Whether the local part requires a gradient says nothing about the DTensor.
    part = results.with_skipped_graph(tensor.detach()) if requires_grad else tensor.detach()
    with torch.enable_grad():
        return dtensor_class.from_local(part, mesh, placements, run_check=False, shape=shape, stride=stride)


@dataclasses.dataclass
class _MeshPosition:
    """Stands for a device mesh, whose process groups can't be pickled."""

    position: int


class ResultPickler(pickle.Pickler):
    """Pickles a region's result. Modules, parameters and tensors go into the pickle only as positions.

    The tensors themselves are collected in `tensors`.
    """

    def __init__(self, file: io.BytesIO, state: TrainingState, meshes: list[Any]) -> None:
        """:param meshes: those of earlier results. A new one is appended."""
        super().__init__(file)
        self._meshes = meshes
        self._state = state
        self.tensors: list[Any] = []

    def persistent_id(self, value: Any) -> Any:
        """Return the kind and position that stand for a value, or None to have it pickled as usual."""
        if type(value) in SCALARS:
            return None
        if value is ABSENT:
            return ("absent", 0)
        if type(value) is _MeshPosition:
            return ("mesh", value.position)
        if id(value) in self._state.positions:
            return ("module", self._state.positions[id(value)])
        if isinstance(value, torch.nn.Parameter):
            for position, parameter in enumerate(self._state.parameters):
                if parameter is value:
                    return ("parameter", position)
        if not torch.is_tensor(value) or _is_dtensor(value):
            return None
        if type(value) is not torch.Tensor or not marks.is_plain(value):
            raise TypeError(f"the value contains a {type(value).__name__} with layout {value.layout}")
        return ("tensor", self._collect_tensor(value))

    def _collect_tensor(self, tensor: Any) -> int:
        """Add a tensor to `tensors` unless it is there, and return its position."""
        for position, earlier_tensor in enumerate(self.tensors):
            if earlier_tensor is tensor:
                return position
        self.tensors.append(tensor)
        return len(self.tensors) - 1

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, types.MethodType) and id(value.__self__) in self._state.positions:
            return _method, (value.__self__, value.__name__)
        if not torch.is_tensor(value):
            return NotImplemented
        # This is a DTensor: `persistent_id` has taken all other tensors.
        if value.device_mesh not in self._meshes:
            self._meshes.append(value.device_mesh)
        mesh = _MeshPosition(self._meshes.index(value.device_mesh))
        layout = value.placements, value.shape, value.stride()
        return _from_local, (type(value), marks.local(value), mesh, layout, value.requires_grad)


def _method(module: Any, name: str) -> Any:
    return types.MethodType(getattr(type(module), name), module)


class ResultUnpickler(pickle.Unpickler):
    """Loads a pickle of `ResultPickler`, with this run's objects in place of the positions."""

    def __init__(self, pickled: bytes, state: TrainingState, meshes: list[Any], tensors: list[Any]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._objects_by_kind = {
            "absent": [ABSENT],
            "mesh": meshes,
            "module": state.modules,
            "parameter": state.parameters,
            "tensor": tensors,
        }

    def persistent_load(self, place: Any) -> Any:
        kind, position = place
        return self._objects_by_kind[kind][position]
