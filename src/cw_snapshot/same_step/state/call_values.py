"""What goes into a region and what comes out, in forms that another run can compare and rebuild."""

from __future__ import annotations

import dataclasses
import io
import pickle
import types
import zlib
from collections.abc import Mapping
from typing import Any

import torch

from . import marks
from .training_state import TrainingState
from .watch import ABSENT, SCALARS, is_users_object

_MOST_DEPTH = 8


def flatten(value: Any, leaves: list[Any], depth: int = 0) -> list[Any]:
    """Add all that a region's arguments hold to `leaves`: keys, lengths, and what has no parts."""
    if type(value) in SCALARS or isinstance(value, (torch.Tensor, torch.nn.Module)) or depth > _MOST_DEPTH:
        leaves.append(value)
    elif isinstance(value, (list, tuple)):
        leaves.append(len(value))
        for item in value:
            flatten(item, leaves, depth + 1)
    elif isinstance(value, Mapping):
        flatten([part for pair in value.items() for part in pair], leaves, depth)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        flatten([getattr(value, one.name, None) for one in dataclasses.fields(value)], leaves, depth)
    elif is_users_object(value):
        flatten(vars(value), leaves, depth)
    else:
        leaves.append(value)
    return leaves


def plain_value(leaf: Any) -> Any:
    """Return what is compared of a leaf that is no tensor: its value if it is plain, or else its class."""
    if type(leaf) in SCALARS:
        return repr(leaf)
    if type(leaf).__module__ == "numpy" and hasattr(leaf, "tobytes") and not leaf.dtype.hasobject:
        return zlib.crc32(leaf.tobytes())
    return type(leaf).__name__


def _is_dtensor(value: Any) -> bool:
    return marks.local(value) is not value


def _from_local(tensor: Any, like: Any, placements: Any, shape: Any, stride: Any) -> Any:
    return type(like).from_local(tensor, like.device_mesh, placements, shape=shape, stride=stride)


class ResultPickler(pickle.Pickler):
    """Puts tensors into `made`, and only their positions into the pickle, as it does for modules."""

    def __init__(self, file: io.BytesIO, state: TrainingState) -> None:
        super().__init__(file)
        self._state = state
        self.made: list[Any] = []

    def persistent_id(self, value: Any) -> Any:
        if type(value) in SCALARS:
            return None
        if value is ABSENT:
            return ("absent", 0)
        if id(value) in self._state.positions:
            return ("module", self._state.positions[id(value)])
        if isinstance(value, torch.nn.Parameter):
            at = next((at for at, one in enumerate(self._state.parameters) if one is value), None)
            if at is not None:
                return ("parameter", at)
        if not torch.is_tensor(value) or _is_dtensor(value):
            return None
        if type(value) is not torch.Tensor or not marks.is_plain(value):
            raise TypeError(f"the value contains a {type(value).__name__} with layout {value.layout}")
        if all(one is not value for one in self.made):
            self.made.append(value)
        return ("tensor", next(at for at, one in enumerate(self.made) if one is value))

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, types.MethodType) and id(value.__self__) in self._state.positions:
            return _method, (value.__self__, value.__name__)
        if not torch.is_tensor(value):
            return NotImplemented
        mesh = value.device_mesh
        like = next((p for p in self._state.parameters if _is_dtensor(p) and p.device_mesh == mesh), None)
        if like is None or value.requires_grad:
            raise TypeError(
                "the value contains a DTensor that requires a gradient, or whose mesh has no parameters"
            )
        return _from_local, (marks.local(value), like, value.placements, value.shape, value.stride())


def _method(module: Any, name: str) -> Any:
    return types.MethodType(getattr(type(module), name), module)


class ResultUnpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, state: TrainingState, made: list[Any]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._places = {
            "absent": [ABSENT],
            "module": state.modules,
            "parameter": state.parameters,
            "tensor": made,
        }

    def persistent_load(self, place: Any) -> Any:
        return self._places[place[0]][place[1]]
