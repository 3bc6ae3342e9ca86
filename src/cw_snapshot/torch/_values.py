"""What a state holds besides tensors, as JSON: reading a checkpoint must not run code, as unpickling does.

None, bool, str, lists and ordinary numbers stand for themselves. Any other value is an object with one field,
whose name, the *tag*, tells the type. The field holds the value's *parts*: the simpler values from which it
is built again. So `(1, 2)` is `{"tuple": [1, 2]}` (docs/internals/tensors.md).
"""

from __future__ import annotations

import base64
import io
import math
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from pathlib import PosixPath
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed.tensor import DTensor
from torch.torch_version import TorchVersion

from cw_snapshot.tensors.errors import UnsupportedValueError
from cw_snapshot.tensors.layout import DTYPES
from cw_snapshot.torch import _classes
from cw_snapshot.torch._classes import UnstorableError
from cw_snapshot.torch._staging import bytes_of, local_tensor, tensor_of

_EXACT_INTEGERS = 1 << 53
"""From here on, other readers of JSON round."""
_FACTORY_NAMES: dict[Any, str | None] = {kind: kind.__name__ for kind in (int, float, list, dict, set)}
_FACTORY_NAMES[None] = None
_FACTORIES = {name: kind for kind, name in _FACTORY_NAMES.items()}
_NUMPY_KINDS = "biufcmMSU"
"""All but objects and records."""


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def dtype_named(name: str) -> torch.dtype:
    if name not in DTYPES or not hasattr(torch, name):
        raise ValueError(f"this torch has no dtype {name[:80]!r}")
    return getattr(torch, name)


def checked_local_tensor(key: str, tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a tensor, as `local_tensor` does.

    :raises UnsupportedValueError: the shard's bytes are not all that there is to it.
    """
    local = local_tensor(tensor)
    what = unsupported_sharding(tensor) or _unsupported(local)
    if what:
        raise UnsupportedValueError(key=key, what=what)
    return local


def encode_value(key: str, value: object) -> Any:
    """Return JSON for the value, which shares nothing with it.

    :raises UnsupportedValueError: it is or holds something that only pickle could save.
    """
    try:
        return _encode(value)
    except UnstorableError as refusal:
        raise UnsupportedValueError(key=key, what=str(refusal)) from None
    except RecursionError:
        raise UnsupportedValueError(key=key, what="a container that holds itself") from None


def decode_value(encoded: Any) -> Any:
    """Return the value that `encode_value` was given. Anything else raises ValueError.

    :raises StoredClassError: the value's class is not imported, or has changed.
    """
    try:
        return _decode(encoded)
    except (TypeError, LookupError, AttributeError, ArithmeticError, RuntimeError) as error:
        raise ValueError(f"{type(error).__name__}: {str(error)[:200]}") from error


def names_a_class(encoded: Any) -> bool:
    """Return whether the value is or holds an enum, a named tuple or a dataclass."""
    if type(encoded) is dict:
        return any(tag in _NAMING_TAGS or names_a_class(parts) for tag, parts in encoded.items())
    return type(encoded) is list and any(map(names_a_class, encoded))


def pickled(encoded: Any) -> io.BytesIO:
    """Return the value as DCP's planners take it: a pickle, made here of the types that can be decoded."""
    value = decode_value(encoded)
    # An ordinary pickle of such a value would call its class's `__new__` or `__setstate__`.
    picklable = _Decoded(encoded) if names_a_class(encoded) else value
    file = io.BytesIO()
    torch.save(picklable, file)
    file.seek(0)
    return file


class _Decoded:
    """Unpickles as the decoded value."""

    def __init__(self, encoded: Any) -> None:
        self._encoded = encoded

    def __reduce__(self) -> tuple[Any, ...]:
        return decode_value, (self._encoded,)


def unsupported_sharding(tensor: torch.Tensor) -> str:
    """Return why the tensor's shard does not stand for a box of the tensor, or ""."""
    if isinstance(tensor, DTensor):
        is_partial = any(placement.is_partial() for placement in tensor.placements)
        return "a DTensor of partial values, which are yet to be reduced" if is_partial else ""
    # These tell DCP that a plain tensor is a shard. Its copy would pass for the whole tensor.
    if hasattr(tensor, "global_offsets") or hasattr(tensor, "__create_write_items__"):
        return "a tensor that describes its own shards, as a CheckpointableTensor does"
    return ""


def _unsupported(tensor: torch.Tensor) -> str:
    """Return a description of a tensor that can't be stored, or "" for one that can."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        return f"a tensor of the class {type(tensor).__name__}"
    if tensor.layout is not torch.strided or tensor.is_nested:
        return "a sparse or nested tensor"
    if tensor.is_meta:
        return "a tensor on the meta device"
    if tensor.numel() and not tensor.untyped_storage().nbytes():
        return "a tensor whose storage was freed"
    return "" if dtype_name(tensor.dtype) in DTYPES else f"a tensor of {tensor.dtype}"


def _encode(value: Any) -> Any:
    kind = type(value)
    is_json_scalar = value is None or kind is str or kind is bool
    if is_json_scalar:
        return value
    if kind is int and abs(value) < _EXACT_INTEGERS:
        return value
    if kind is float and math.isfinite(value):
        return value
    if kind is list:
        return [_encode(member) for member in value]
    if isinstance(value, torch.Tensor):
        kind = torch.Tensor
    elif isinstance(value, np.generic):
        kind = np.generic
    tag = _TAGS.get(kind) or _classes.tag_of(kind)
    if tag is None:
        raise UnstorableError(f"an object of the class {_classes.class_name(kind)}")
    parts = _TYPES[tag].parts(value)
    _classes.check_keys(_TYPES[tag].keys(parts))
    return {tag: _encode(parts)}


def _decode(encoded: Any) -> Any:
    if type(encoded) is list:
        return [_decode(member) for member in encoded]
    if type(encoded) is dict:
        ((tag, parts),) = encoded.items()
        value_type = _TYPES[tag]
        decoded = _decode(parts)
        # An object of a class that the checkpoint has chosen must not stand where its methods would be
        # called.
        if names_a_class(parts):
            _check_depth(parts, value_type.depth)
            _classes.check_keys(value_type.keys(decoded))
        return value_type.build(decoded)
    return encoded


def _check_depth(parts: Any, depth: int | None) -> None:
    """Refuse an object where `build` expects a list or a number. `build` would call the object's methods.

    :param parts: still encoded, so a dict among them stands for an object.
    :param depth: the levels of lists above the container's members. None if the type is no container.
    """
    if depth == 0:  # the container's members, which may be any values
        return
    if depth is None or type(parts) is dict:
        raise ValueError("a value stands where its container's structure belongs")
    if type(parts) is list:
        for part in parts:
            _check_depth(part, depth - 1)


def _keys_of(pairs: list[Any]) -> list[Any]:
    return [key for key, _ in pairs]


def _checked_attributes(fields: Any) -> dict[str, Any]:
    if type(fields) is not dict or not all(type(name) is str for name in fields):
        raise ValueError("a namespace's attributes are not a dict of names")
    return fields


def _text(data: Any) -> str:
    return base64.b64encode(data).decode()


def _data(text: str) -> bytes:
    return base64.b64decode(text, validate=True)


def _pairs(mapping: Any) -> list[Any]:
    return [list(pair) for pair in mapping.items()]


def _defaultdict_parts(value: defaultdict[Any, Any]) -> list[Any]:
    if value.default_factory not in _FACTORY_NAMES:
        raise UnstorableError(f"a defaultdict of {value.default_factory}")
    return [_FACTORY_NAMES[value.default_factory], _pairs(value)]


def _array_parts(array: Any) -> list[Any]:
    if array.dtype.kind not in _NUMPY_KINDS:
        raise UnstorableError(f"a numpy array of {array.dtype}")
    array = np.asarray(array)
    return [array.dtype.str, list(array.shape), _text(array.tobytes())]


def _array(parts: list[Any]) -> Any:
    dtype, shape, text = parts
    if np.dtype(dtype).kind not in _NUMPY_KINDS:
        raise ValueError(f"a numpy array of {np.dtype(dtype)}")
    return np.frombuffer(_data(text), dtype).reshape(shape).copy()


def _tensor_parts(tensor: torch.Tensor) -> list[Any]:
    what = _unsupported(tensor)
    if what:
        raise UnstorableError(what)
    return [dtype_name(tensor.dtype), list(tensor.shape), _text(bytes_of(tensor.cpu()))]


def _tensor(parts: list[Any]) -> torch.Tensor:
    dtype, shape, text = parts
    data = np.frombuffer(_data(text), np.uint8).copy()
    if data.size != math.prod(shape) * DTYPES[dtype].width:
        raise ValueError("a tensor's bytes don't fit its shape")
    return tensor_of(data, dtype_named(dtype), shape)


class _ValueType(NamedTuple):
    """How the values of one type are encoded and decoded."""

    kind: type | None
    """None if the parts name the class."""
    parts: Callable[[Any], Any]
    """Takes a value apart into simpler ones."""
    build: Callable[[Any], Any]
    """Makes the value from its decoded parts."""
    depth: int | None = None
    """How deep in the parts' lists a container's members lie, such as 2 for pairs. None for other types."""
    keys: Callable[[Any], Iterable[Any]] = lambda _: ()
    """Gives those of the parts that `build` hashes."""


_TYPES = {
    "int": _ValueType(int, hex, lambda text: int(text, 16)),
    "float": _ValueType(float, repr, float),
    "complex": _ValueType(complex, lambda value: [value.real, value.imag], lambda parts: complex(*parts)),
    "bytes": _ValueType(bytes, _text, _data),
    "bytearray": _ValueType(bytearray, _text, lambda text: bytearray(_data(text))),
    "BytesIO": _ValueType(
        io.BytesIO, lambda file: _text(file.getvalue()), lambda text: io.BytesIO(_data(text))
    ),
    "tuple": _ValueType(tuple, list, tuple, depth=1),
    "set": _ValueType(set, list, set, depth=1, keys=iter),
    "frozenset": _ValueType(frozenset, list, frozenset, depth=1, keys=iter),
    "range": _ValueType(
        range, lambda value: [value.start, value.stop, value.step], lambda parts: range(*parts)
    ),
    "deque": _ValueType(
        deque, lambda value: [list(value), value.maxlen], lambda parts: deque([*parts[0]], parts[1]), depth=2
    ),
    "dict": _ValueType(dict, _pairs, dict, depth=2, keys=_keys_of),
    "OrderedDict": _ValueType(OrderedDict, _pairs, OrderedDict, depth=2, keys=_keys_of),
    "Counter": _ValueType(Counter, _pairs, lambda pairs: Counter(dict(pairs)), depth=2, keys=_keys_of),
    "defaultdict": _ValueType(
        defaultdict,
        _defaultdict_parts,
        lambda parts: defaultdict(_FACTORIES[parts[0]], parts[1]),
        depth=3,
        keys=lambda parts: _keys_of(parts[1]),
    ),
    "Namespace": _ValueType(
        Namespace, vars, lambda fields: Namespace(**_checked_attributes(fields)), depth=0
    ),
    "SimpleNamespace": _ValueType(
        SimpleNamespace, vars, lambda fields: SimpleNamespace(**_checked_attributes(fields)), depth=0
    ),
    "Path": _ValueType(PosixPath, str, PosixPath),
    "datetime": _ValueType(datetime, datetime.isoformat, datetime.fromisoformat),
    "timedelta": _ValueType(
        timedelta,
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda parts: timedelta(*parts),
    ),
    "numpy.ndarray": _ValueType(np.ndarray, _array_parts, _array),
    "numpy.generic": _ValueType(np.generic, _array_parts, lambda parts: _array(parts)[()]),
    "torch.Tensor": _ValueType(torch.Tensor, _tensor_parts, _tensor),
    "torch.Size": _ValueType(torch.Size, list, torch.Size),
    "torch.dtype": _ValueType(torch.dtype, dtype_name, dtype_named),
    "torch.device": _ValueType(torch.device, str, torch.device),
    "TorchVersion": _ValueType(TorchVersion, str, TorchVersion),
    "enum": _ValueType(None, _classes.enum_parts, _classes.build_enum, depth=1),
    "namedtuple": _ValueType(None, _classes.namedtuple_parts, _classes.build_namedtuple, depth=2),
    "dataclass": _ValueType(None, _classes.dataclass_parts, _classes.build_dataclass, depth=3),
}
_TAGS = {value_type.kind: tag for tag, value_type in _TYPES.items() if value_type.kind}
_NAMING_TAGS = {tag for tag, value_type in _TYPES.items() if not value_type.kind}
