"""Turning a parsed pickle into a value, by a fixed table of the names that a pickle may use."""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import PurePosixPath
from typing import Any

import numpy as np

from cw_snapshot.tensors.exchange.errors import NotConvertibleError
from cw_snapshot.tensors.exchange.inputs import Extent, FileShard, FileTensor, checked_shape, unnamed_tensor
from cw_snapshot.tensors.exchange.nesting import MAX_DEPTH, MODULE_STATE, UnsupportedObject
from cw_snapshot.tensors.exchange.pickle_parser import DICT, PERSISTENT, PickledCall, PickledName
from cw_snapshot.tensors.exchange.to_pickle import NUMPY_DTYPE, STORAGES, UNTYPED_STORAGE
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import DTYPES

STORAGE_DTYPES = {f"torch.{name}": dtype for dtype, name in STORAGES.items()} | {UNTYPED_STORAGE: "uint8"}
_DTYPE_NAMES = {f"torch.{dtype}": dtype for dtype in DTYPES}
_FACTORIES = {f"builtins.{name}": name for name in ("int", "float", "list", "dict", "set")}
_FACTORIES["builtins.long"] = "int"
_PLAIN_TENSORS = ("torch.Tensor", "torch.nn.parameter.Parameter")
_EXACT_INTEGERS = 1 << 53
_COST_OF_A_VALUE = 8
_COST_OF_A_TENSOR = 256
_COST_PER_CHECK = 4 << 20
_BYTES_PER_COST = 32
_GROWTH = 64
_ALLOWANCE = 1 << 20
"""A pickle may refer to one object many times. Its value may cost `_GROWTH` times its bytes, and this."""


class PickleConverter:
    """Converts the objects of one pickle.

    :param size: the pickle's bytes.
    :param storage: returns the bytes of the storage with a key.
    """

    def __init__(self, size: int, storage: Callable[[str], Extent]) -> None:
        self._budget = _GROWTH * size + _ALLOWANCE
        self._storage = storage
        self._depth = 0
        self.refused = False
        """Whether any part has become `UnsupportedObject`."""

    def value(self, pickled: Any) -> Any:
        """Return the value with `FileTensor` and `UnsupportedObject` leaves. May raise `MALFORMED`."""
        self.spend(_COST_OF_A_VALUE)
        if self._depth > MAX_DEPTH:
            raise ValueError(f"its values hold themselves, or are nested more than {MAX_DEPTH} deep")
        self._depth += 1
        try:
            return self._convert(pickled)
        except NotConvertibleError as refusal:
            self.refused = True
            return UnsupportedObject(str(refusal))
        finally:
            self._depth -= 1

    def spend(self, cost: int) -> None:
        if cost > self._budget % _COST_PER_CHECK and cost <= self._budget:
            require_memory(_COST_PER_CHECK * _BYTES_PER_COST, "reading a pickle")
        self._budget -= cost
        if self._budget < 0:
            raise ValueError(f"its pickle expands to more than {_GROWTH} times its size")

    def _convert(self, pickled: Any) -> Any:
        kind = type(pickled)
        if kind is PickledCall:
            if pickled.name not in _CALLS:
                raise NotConvertibleError(pickled.name)
            return _CALLS[pickled.name](self, pickled)
        if kind is PickledName:
            if pickled.name not in _DTYPE_NAMES:
                raise NotConvertibleError(pickled.name)
            return {"torch.dtype": _DTYPE_NAMES[pickled.name]}
        if kind is list:
            return self.values(pickled)
        if kind is tuple:
            return {"tuple": self.values(pickled)}
        if kind is bytes:
            return {"bytes": self.base64(pickled)}
        if kind is str:
            self.spend(len(pickled))
        elif kind is int and abs(pickled) >= _EXACT_INTEGERS:
            return {"int": self.value(hex(pickled))}
        elif kind is float and not math.isfinite(pickled):
            return {"float": repr(pickled)}
        return pickled

    def values(self, pickled: Any, *kinds: type) -> list[Any]:
        """Convert a list or tuple. If `kinds` are given, each member must be of one of those."""
        if type(pickled) not in (list, tuple) or (
            kinds and not all(type(member) in kinds for member in pickled)
        ):
            raise ValueError("its pickle gives a class the wrong arguments")
        return [self.value(member) for member in pickled]

    def pairs(self, call: PickledCall) -> list[Any]:
        if type(call) is not PickledCall:
            raise ValueError("its pickle has something else in the place of a dict")
        return [self.values(pair) for pair in call.pairs()]

    def data(self, pickled: Any) -> bytes:
        """Return bytes, which protocol 2 writes as a call that encodes text."""
        match pickled:
            case bytes():
                data = pickled
            case PickledCall("_codecs.encode", (str(text), "latin1")):
                data = text.encode("latin1")
            case PickledCall("builtins.bytes", ()):
                data = b""
            case _:
                raise ValueError("its pickle has something else in the place of bytes")
        self.spend(len(data))
        return data

    def base64(self, pickled: Any) -> str:
        return base64.b64encode(self.data(pickled)).decode()

    def tensor(self, call: PickledCall) -> FileTensor:
        self.spend(_COST_OF_A_TENSOR)
        storage, offset, shape, strides, _, _, *rest = call.arguments
        if storage.name != PERSISTENT:
            raise NotConvertibleError(f"a tensor in {storage.name}")
        storage_class, key, count = storage_of(storage)
        dtype = STORAGE_DTYPES.get(storage_class)
        if dtype is None:
            raise NotConvertibleError(storage_class)
        storage_bytes = self._storage(key)
        if storage_bytes.size != count * DTYPES[dtype].width:
            raise ValueError(f"its storage {key[:80]!r} has the wrong size")
        if call.name.endswith("v3"):
            pickled_dtype = rest.pop(0).name
            dtype = _DTYPE_NAMES.get(pickled_dtype)
            if dtype is None:
                raise NotConvertibleError(f"a tensor of {pickled_dtype}")
        if rest and rest[0] is not None and rest[0].items:
            raise NotConvertibleError("a tensor that is a conjugated or negated view")
        whole = unnamed_tensor(dtype, shape)
        start = checked_shape([offset])[0] * whole.width if whole.nbytes else 0
        shard = FileShard(
            whole, storage_bytes.part(start, storage_bytes.size - start), checked_shape(strides)
        )
        return FileTensor(whole, [shard])


def storage_of(call: PickledCall) -> tuple[str, str, int]:
    """Return the class, the key and the number of elements of the storage that a persistent id names."""
    match call.arguments:
        case (("storage", PickledName(kind), str(key), _, int(count), *view),) if view in ([], [None]):
            return kind, key, count
    raise ValueError("its pickle refers to something else than a storage")


def _ordered_dict(converter: PickleConverter, call: PickledCall) -> Any:
    # Python 2 gave the pairs as an argument.
    pairs = [converter.values([key, one]) for given in call.arguments for key, one in given]
    pairs += converter.pairs(call)
    match call.state:
        case None:
            return {"OrderedDict": pairs}
        case PickledCall(items=["_metadata", versions]):
            return {MODULE_STATE: [pairs, converter.value(versions)]}
    raise NotConvertibleError("an OrderedDict with attributes")


def _defaultdict(converter: PickleConverter, call: PickledCall) -> Any:
    factory = call.arguments[0].name if call.arguments else None
    if factory is not None and factory not in _FACTORIES:
        raise NotConvertibleError(f"a defaultdict of {factory}")
    return {"defaultdict": [factory and _FACTORIES[factory], converter.pairs(call)]}


def _members(converter: PickleConverter, call: PickledCall) -> list[Any]:
    return converter.values(call.arguments[0] if call.arguments else []) + converter.values(call.items)


def _deque(converter: PickleConverter, call: PickledCall) -> Any:
    (maxlen,) = converter.values(call.arguments[1:] or [None], int, type(None))
    return {"deque": [_members(converter, call), maxlen]}


def _attributes(converter: PickleConverter, call: PickledCall) -> Any:
    return {call.name.partition(".")[2]: {"dict": [] if call.state is None else converter.pairs(call.state)}}


def _subclass(converter: PickleConverter, call: PickledCall) -> Any:
    function, tensor_class, arguments, _ = call.arguments
    # As DCP does, this stores a plain tensor without its Python attributes.
    if tensor_class.name not in _PLAIN_TENSORS:
        raise NotConvertibleError(f"a tensor of the class {tensor_class.name}")
    return converter.value(PickledCall(function.name, arguments))


def _numpy_parts(
    converter: PickleConverter, dtype: Any, shape: Any, data: Any, order: Any = "C"
) -> list[Any]:
    match dtype:
        case PickledCall("numpy.dtype", (str(code), *_), (_, str(byte_order), *_)):
            text = byte_order + code[:20]
        case PickledCall("numpy.dtype", (str(text),), None):
            pass
        case _:
            raise ValueError("its pickle has a numpy array without a dtype")
    if not NUMPY_DTYPE.fullmatch(text):
        raise NotConvertibleError(f"a numpy array of {text[:20]!a}")
    array = np.frombuffer(converter.data(data), text).reshape(checked_shape(shape), order=order)
    return [array.dtype.str, list(array.shape), base64.b64encode(array.tobytes()).decode()]


def _array(converter: PickleConverter, call: PickledCall) -> Any:
    kind = call.arguments[0].name
    if kind != "numpy.ndarray":
        raise NotConvertibleError(kind)
    _, shape, dtype, by_columns, data = call.state
    return {"numpy.ndarray": _numpy_parts(converter, dtype, shape, data, "F" if by_columns else "C")}


def _datetime(converter: PickleConverter, call: PickledCall) -> Any:
    data, *rest = call.arguments
    match rest:
        case []:
            zone = None
        case [PickledCall("datetime.timezone", (PickledCall("datetime.timedelta", parts), *_))]:
            zone = timezone(timedelta(*converter.values(parts, int)))
        case _:
            raise NotConvertibleError(f"a datetime with {rest[0].name}")
    packed = converter.data(data)
    year = int.from_bytes(packed[:2], "big")
    month, day, hour, minute, second = packed[2:7]
    microsecond = int.from_bytes(packed[7:], "big")
    return {"datetime": datetime(year, month % 128, day, hour, minute, second, microsecond, zone).isoformat()}


def _device(converter: PickleConverter, call: PickledCall) -> Any:
    text = ":".join(map(str, converter.values(call.arguments, str, int)))
    if not re.fullmatch(r"\w+(:\d+)?", text):
        raise ValueError("its pickle has an impossible device")
    return {"torch.device": text}


def _range(converter: PickleConverter, call: PickledCall) -> Any:
    return {"range": converter.values(call.arguments, int)}


_CALLS: dict[str, Callable[[PickleConverter, PickledCall], Any]] = {
    DICT: lambda to, call: {"dict": to.pairs(call)},
    "collections.OrderedDict": _ordered_dict,
    "collections.Counter": lambda to, call: {"Counter": to.pairs(call.arguments[0])},
    "collections.defaultdict": _defaultdict,
    "collections.deque": _deque,
    "builtins.set": lambda to, call: {"set": _members(to, call)},
    "builtins.frozenset": lambda to, call: {"frozenset": _members(to, call)},
    "builtins.complex": lambda to, call: {"complex": to.values(call.arguments, float)},
    "builtins.range": _range,
    "builtins.xrange": _range,
    "builtins.bytes": lambda to, call: {"bytes": to.base64(call)},
    "_codecs.encode": lambda to, call: {"bytes": to.base64(call)},
    "builtins.bytearray": lambda to, call: {"bytearray": to.base64(*call.arguments or [b""])},
    "_io.BytesIO": lambda to, call: {"BytesIO": to.base64(*call.arguments or call.state[:1])},
    "argparse.Namespace": _attributes,
    "types.SimpleNamespace": _attributes,
    "pathlib.PosixPath": lambda to, call: {"Path": str(PurePosixPath(*to.values(call.arguments, str)))},
    "datetime.datetime": _datetime,
    "datetime.timedelta": lambda to, call: {"timedelta": to.values(call.arguments, int)},
    "numpy._core.multiarray._reconstruct": _array,
    "numpy._core.multiarray.scalar": lambda to, call: {
        "numpy.generic": _numpy_parts(to, call.arguments[0], (), call.arguments[1])
    },
    "torch.Size": lambda to, call: {"torch.Size": to.values(call.arguments[0], int)},
    "torch.device": _device,
    "torch.torch_version.TorchVersion": lambda to, call: {"TorchVersion": to.values(call.arguments, str)[0]},
    "torch._utils._rebuild_tensor_v2": PickleConverter.tensor,
    "torch._utils._rebuild_tensor_v3": PickleConverter.tensor,
    "torch._utils._rebuild_parameter": lambda to, call: to.value(call.arguments[0]),
    "torch._utils._rebuild_parameter_with_state": lambda to, call: to.value(call.arguments[0]),
    "torch._tensor._rebuild_from_type_v2": _subclass,
}
KNOWN_NAMES = frozenset([*_CALLS, *STORAGE_DTYPES, *_DTYPE_NAMES, *_FACTORIES, *_PLAIN_TENSORS]) | {
    "numpy.ndarray",
    "numpy.dtype",
    "datetime.timezone",
}
"""All that an imported pickle may name."""
