"""Turning a parsed pickle into a value, by a fixed table of the names that a pickle may use.

The input comes from `pickle_parser.py`. A value is tagged JSON, such as `{"tuple": [1, 2]}`.

A pickle may refer to one object many times, so a small file can describe a huge value. Each converted object
therefore has a cost, which is paid from a budget that grows with the pickle's size.
"""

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
"""From here on, a double can't hold every integer, so integers are stored as text."""
_COST_OF_A_VALUE = 8
_COST_OF_A_TENSOR = 256
_COST_PER_CHECK = 4 << 20
_BYTES_PER_COST = 32
_GROWTH = 64
_ALLOWANCE = 1 << 20
"""The budget is `_GROWTH` times the pickle's bytes, plus this allowance."""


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
        """Pay from the budget, and check the free memory each time that `_COST_PER_CHECK` has been spent."""
        cost_until_check = self._budget % _COST_PER_CHECK
        check_is_due = cost > cost_until_check
        if check_is_due and cost <= self._budget:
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
        is_sequence = type(pickled) in (list, tuple)
        has_right_types = is_sequence and (not kinds or all(type(member) in kinds for member in pickled))
        if not has_right_types:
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
        """Convert a call of torch's `_rebuild_tensor_v2` or `_rebuild_tensor_v3`."""
        self.spend(_COST_OF_A_TENSOR)
        storage, offset, shape, strides, _requires_grad, _hooks, *rest = call.arguments
        if storage.name != PERSISTENT:
            raise NotConvertibleError(f"a tensor in {storage.name}")
        storage_class, key, count = storage_of(storage)
        dtype = STORAGE_DTYPES.get(storage_class)
        if dtype is None:
            raise NotConvertibleError(storage_class)
        storage_bytes = self._storage(key)
        if storage_bytes.size != count * DTYPES[dtype].width:
            raise ValueError(f"its storage {key[:80]!r} has the wrong size")

        # v3 has an untyped storage, and the dtype as one more argument.
        if call.name.endswith("v3"):
            pickled_dtype = rest.pop(0).name
            dtype = _DTYPE_NAMES.get(pickled_dtype)
            if dtype is None:
                raise NotConvertibleError(f"a tensor of {pickled_dtype}")
        view_flags = rest[0] if rest else None
        if view_flags is not None and view_flags.items:
            raise NotConvertibleError("a tensor that is a conjugated or negated view")

        whole = unnamed_tensor(dtype, shape)
        start = 0
        if whole.nbytes:
            (first_element,) = checked_shape([offset])
            start = first_element * whole.width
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
    pairs = []
    for argument in call.arguments:
        pairs += [converter.values([key, member]) for key, member in argument]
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
    factory_name = None if factory is None else _FACTORIES[factory]
    return {"defaultdict": [factory_name, converter.pairs(call)]}


def _members(converter: PickleConverter, call: PickledCall) -> list[Any]:
    """Convert a collection's members, which a pickle passes to the constructor or adds afterwards."""
    return converter.values(call.arguments[0] if call.arguments else []) + converter.values(call.items)


def _deque(converter: PickleConverter, call: PickledCall) -> Any:
    (maxlen,) = converter.values(call.arguments[1:] or [None], int, type(None))
    return {"deque": [_members(converter, call), maxlen]}


def _attributes(converter: PickleConverter, call: PickledCall) -> Any:
    _, _, class_name = call.name.partition(".")
    attributes = [] if call.state is None else converter.pairs(call.state)
    return {class_name: {"dict": attributes}}


def _subclass(converter: PickleConverter, call: PickledCall) -> Any:
    function, tensor_class, arguments, _ = call.arguments
    # As DCP does, this stores a plain tensor without its Python attributes.
    if tensor_class.name not in _PLAIN_TENSORS:
        raise NotConvertibleError(f"a tensor of the class {tensor_class.name}")
    return converter.value(PickledCall(function.name, arguments))


def _numpy_parts(
    converter: PickleConverter, dtype: Any, shape: Any, data: Any, order: Any = "C"
) -> list[Any]:
    """Return an array as a checkpoint stores it: its dtype, its shape, and its bytes in C order as base64."""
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
    # The highest bit of the month's byte is datetime's `fold`.
    return {"datetime": datetime(year, month % 128, day, hour, minute, second, microsecond, zone).isoformat()}


def _device(converter: PickleConverter, call: PickledCall) -> Any:
    text = ":".join(map(str, converter.values(call.arguments, str, int)))
    if not re.fullmatch(r"\w+(:\d+)?", text):
        raise ValueError("its pickle has an impossible device")
    return {"torch.device": text}


def _range(converter: PickleConverter, call: PickledCall) -> Any:
    return {"range": converter.values(call.arguments, int)}


_CALLS: dict[str, Callable[[PickleConverter, PickledCall], Any]] = {
    DICT: lambda converter, call: {"dict": converter.pairs(call)},
    "collections.OrderedDict": _ordered_dict,
    "collections.Counter": lambda converter, call: {"Counter": converter.pairs(call.arguments[0])},
    "collections.defaultdict": _defaultdict,
    "collections.deque": _deque,
    "builtins.set": lambda converter, call: {"set": _members(converter, call)},
    "builtins.frozenset": lambda converter, call: {"frozenset": _members(converter, call)},
    "builtins.complex": lambda converter, call: {"complex": converter.values(call.arguments, float)},
    "builtins.range": _range,
    "builtins.xrange": _range,
    "builtins.bytes": lambda converter, call: {"bytes": converter.base64(call)},
    "_codecs.encode": lambda converter, call: {"bytes": converter.base64(call)},
    "builtins.bytearray": lambda converter, call: {"bytearray": converter.base64(*call.arguments or [b""])},
    "_io.BytesIO": lambda converter, call: {"BytesIO": converter.base64(*call.arguments or call.state[:1])},
    "argparse.Namespace": _attributes,
    "types.SimpleNamespace": _attributes,
    "pathlib.PosixPath": lambda converter, call: {
        "Path": str(PurePosixPath(*converter.values(call.arguments, str)))
    },
    "datetime.datetime": _datetime,
    "datetime.timedelta": lambda converter, call: {"timedelta": converter.values(call.arguments, int)},
    "numpy._core.multiarray._reconstruct": _array,
    "numpy._core.multiarray.scalar": lambda converter, call: {
        "numpy.generic": _numpy_parts(converter, dtype=call.arguments[0], shape=(), data=call.arguments[1])
    },
    "torch.Size": lambda converter, call: {"torch.Size": converter.values(call.arguments[0], int)},
    "torch.device": _device,
    "torch.torch_version.TorchVersion": lambda converter, call: {
        "TorchVersion": converter.values(call.arguments, str)[0]
    },
    "torch._utils._rebuild_tensor_v2": PickleConverter.tensor,
    "torch._utils._rebuild_tensor_v3": PickleConverter.tensor,
    "torch._utils._rebuild_parameter": lambda converter, call: converter.value(call.arguments[0]),
    "torch._utils._rebuild_parameter_with_state": lambda converter, call: converter.value(call.arguments[0]),
    "torch._tensor._rebuild_from_type_v2": _subclass,
}
"""The conversion for each class or function that a pickle may call."""
KNOWN_NAMES = frozenset([*_CALLS, *STORAGE_DTYPES, *_DTYPE_NAMES, *_FACTORIES, *_PLAIN_TENSORS]) | {
    "numpy.ndarray",
    "numpy.dtype",
    "datetime.timezone",
}
"""All that an imported pickle may name."""
