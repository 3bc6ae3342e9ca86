"""Writing a value as a pickle of protocol 2, which is all that `torch.load` reads with `weights_only`.

A value is tagged JSON, such as `{"tuple": [1, 2]}` (docs/internals/tensors.md). The opcodes are written
directly, because neither torch nor the training's classes can be imported here. The builder's methods return
opcodes.
"""

from __future__ import annotations

import base64
import pickle
import re
import struct
import sys
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

from cw_snapshot.tensors.exchange.boxes import dense_strides
from cw_snapshot.tensors.exchange.errors import NotConvertibleError
from cw_snapshot.tensors.exchange.inputs import unnamed_tensor
from cw_snapshot.tensors.exchange.nesting import MODULE_STATE
from cw_snapshot.tensors.layout import DTYPES, Piece

STORAGES = {
    "float64": "DoubleStorage",
    "float32": "FloatStorage",
    "float16": "HalfStorage",
    "bfloat16": "BFloat16Storage",
    "int64": "LongStorage",
    "int32": "IntStorage",
    "int16": "ShortStorage",
    "int8": "CharStorage",
    "uint8": "ByteStorage",
    "bool": "BoolStorage",
    "complex64": "ComplexFloatStorage",
    "complex128": "ComplexDoubleStorage",
}
"""torch's classes of storages, by dtype. Newer dtypes have `UNTYPED_STORAGE`."""
UNTYPED_STORAGE = "torch.storage.UntypedStorage"
NUMPY_DTYPE = re.compile(r"[<>|]([biufcSU][1-9]\d{0,5}|[mM]8\[\w{1,12}\])", re.ASCII)
_SAFE_BY_DEFAULT = re.compile(
    r"torch\.(?!torch_version).*|collections\.(OrderedDict|Counter)|_codecs\.encode|"
    r"builtins\.(bytearray|set|complex)"
)
"""Those of this module's own names that `torch.load` accepts with `weights_only=True`."""


class PickleOpcodes(bytes):
    """Opcodes that leave one object on the stack. As a leaf of a value, they are written as they are."""


class PickleBuilder:
    """Builds one pickle. A value's tensors are `Piece` leaves, or have their bytes in the value."""

    def __init__(self) -> None:
        self.storages: list[Piece | bytes] = []
        """What the records `data/0`, `data/1` and so on must hold."""
        self.classes: set[str] = set()
        """The names that the pickle imports, and that `weights_only=True` refuses."""
        self._last_memo_slot = 0

    def document(self, value: Any) -> bytes:
        """Return the whole pickle. A value that no Writer has encoded raises one of `MALFORMED`."""
        return pickle.PROTO + b"\2" + self.value(value) + pickle.STOP

    def value(self, value: Any) -> bytes:
        kind = type(value)
        if kind is dict:
            ((tag, parts),) = value.items()
            if tag not in _FORMS:
                raise NotConvertibleError(f"a value of the type {tag[:80]!a}")
            return _FORMS[tag](self, parts)
        if kind is list:
            return pickle.EMPTY_LIST + self.batch(value, pickle.APPENDS)
        if kind is tuple:
            return pickle.MARK + b"".join(map(self.value, value)) + pickle.TUPLE
        if kind is Piece:
            return self.tensor(value, value)
        if kind is bytes:
            return self.call("_codecs.encode", value.decode("latin1"), "latin1")
        return value if kind is PickleOpcodes else _plain(value)

    def batch(self, values: Iterable[Any], opcode: bytes) -> bytes:
        """Return opcodes that add the values to the container on the stack, by APPENDS or SETITEMS."""
        opcodes = b"".join(map(self.value, values))
        return pickle.MARK + opcodes + opcode if opcodes else b""

    def pairs(self, pairs: Any) -> bytes:
        return self.batch((part for key, member in pairs for part in (key, member)), pickle.SETITEMS)

    def name(self, name: str) -> PickleOpcodes:
        if not _SAFE_BY_DEFAULT.fullmatch(name):
            self.classes.add(name)
        module, _, attribute = name.rpartition(".")
        return PickleOpcodes(pickle.GLOBAL + f"{module}\n{attribute}\n".encode())

    def call(self, name: str, *arguments: Any) -> PickleOpcodes:
        return PickleOpcodes(self.name(name) + self.value(arguments) + pickle.REDUCE)

    def instance(self, name: str, state: Any) -> PickleOpcodes:
        """Return opcodes that make an object without calling `__init__`, and then set its state."""
        return PickleOpcodes(
            self.name(name) + pickle.EMPTY_TUPLE + pickle.NEWOBJ + self.value(state) + pickle.BUILD
        )

    def tensor(self, piece: Piece, data: Piece | bytes) -> bytes:
        has_typed_storage = piece.dtype in STORAGES
        storage_class = self.name(f"torch.{STORAGES[piece.dtype]}" if has_typed_storage else UNTYPED_STORAGE)
        count = piece.nbytes // piece.width if has_typed_storage else piece.nbytes
        storage = (
            self.value(("storage", storage_class, str(len(self.storages)), "cpu", count)) + pickle.BINPERSID
        )
        self.storages.append(data)
        hooks = self.call("collections.OrderedDict")
        # The storage, the offset in it, the shape, the strides, requires_grad and the backward hooks.
        arguments = (PickleOpcodes(storage), 0, piece.sizes, dense_strides(piece.sizes), False, hooks)
        if has_typed_storage:
            return self.call("torch._utils._rebuild_tensor_v2", *arguments)
        return self.call("torch._utils._rebuild_tensor_v3", *arguments, self.dtype(piece.dtype))

    def dtype(self, name: str) -> PickleOpcodes:
        if name not in DTYPES:
            raise ValueError(f"the dtype {name[:80]!r} is unknown")
        return self.name(f"torch.{name}")

    def own_class(self, module: str, name: str, arguments: Iterable[Any]) -> bytes:
        """Return opcodes that call `__new__` of a class of the training's code.

        Whoever wrote the checkpoint chose the name. NEWOBJ takes only a class, and never runs `__init__`.
        Some classes of the standard library run code even so, such as `types.FunctionType`.
        """
        full_name = f"{module}.{name}"
        importable = name.isidentifier() and all(part.isidentifier() for part in module.split("."))
        if not importable or module.partition(".")[0] in sys.stdlib_module_names:
            raise NotConvertibleError(
                f"{full_name[:200]!a}, a class that is nested or in the standard library"
            )
        self.classes.add(full_name)
        return self.name(full_name) + self.value(tuple(arguments)) + pickle.NEWOBJ

    def dataclass(self, parts: list[Any]) -> bytes:
        module, name, fields = parts
        self._last_memo_slot += 1
        slot = struct.pack("<I", self._last_memo_slot)
        creation = self.own_class(module, name, ()) + pickle.LONG_BINPUT + slot
        # The form of state that BUILD needs depends on `slots` and `frozen`, which are not stored. Calling
        # `object.__setattr__` for each field is right for every dataclass.
        setter = self.call("builtins.getattr", self.name("builtins.object"), "__setattr__")
        itself = PickleOpcodes(pickle.LONG_BINGET + slot)
        calls = (
            setter + self.value((itself, key, field_value)) + pickle.REDUCE + pickle.POP
            for key, field_value in fields
        )
        return creation + b"".join(calls)


def _plain(value: object) -> bytes:
    if value is None:
        return pickle.NONE
    if isinstance(value, bool):
        return pickle.NEWTRUE if value else pickle.NEWFALSE
    if isinstance(value, str):
        data = value.encode("utf-8", "surrogatepass")
        return pickle.BINUNICODE + struct.pack("<I", len(data)) + data
    if isinstance(value, float):
        return pickle.BINFLOAT + struct.pack(">d", value)
    if not isinstance(value, int):
        raise ValueError(f"a value is of the class {type(value).__name__}")
    if -(1 << 31) <= value < 1 << 31:
        return pickle.BININT + struct.pack("<i", value)
    data = value.to_bytes(value.bit_length() // 8 + 1, "little", signed=True)
    if len(data) < 256:
        return pickle.LONG1 + bytes([len(data)]) + data
    return pickle.LONG4 + struct.pack("<i", len(data)) + data


def _from_base64(text: str) -> bytes:
    return base64.b64decode(text, validate=True)


def _inline_tensor(builder: PickleBuilder, parts: list[Any]) -> bytes:
    dtype, shape, text = parts
    piece = unnamed_tensor(dtype, shape)
    data = _from_base64(text)
    if len(data) != piece.nbytes:
        raise ValueError("a tensor's bytes don't fit its shape")
    return builder.tensor(piece, data)


def _numpy_dtype(builder: PickleBuilder, text: str) -> PickleOpcodes:
    # An array of objects would take its bytes for pointers.
    if not NUMPY_DTYPE.fullmatch(text):
        raise NotConvertibleError(f"a numpy array of {text[:20]!a}")
    return builder.call("numpy.dtype", text)


def _array(builder: PickleBuilder, parts: list[Any]) -> bytes:
    dtype, shape, text = parts
    empty = builder.call("numpy._core.multiarray._reconstruct", builder.name("numpy.ndarray"), (0,), b"b")
    # numpy's state: version, shape, dtype, whether it is in Fortran order, and the bytes.
    state = (1, tuple(shape), _numpy_dtype(builder, dtype), False, _from_base64(text))
    return empty + builder.value(state) + pickle.BUILD


def _datetime(builder: PickleBuilder, text: str) -> bytes:
    moment = datetime.fromisoformat(text)
    constructor_arguments = moment.__reduce__()[1]
    packed = constructor_arguments[0]
    offset = moment.utcoffset()
    if offset is None:
        return builder.call("datetime.datetime", packed)
    delta = builder.call("datetime.timedelta", offset.days, offset.seconds, offset.microseconds)
    return builder.call("datetime.datetime", packed, builder.call("datetime.timezone", delta))


def _defaultdict(builder: PickleBuilder, parts: list[Any]) -> bytes:
    factory, pairs = parts
    if factory not in (None, "int", "float", "list", "dict", "set"):
        raise ValueError("a defaultdict has an unknown factory")
    arguments = [builder.name(f"builtins.{factory}")] if factory else []
    return builder.call("collections.defaultdict", *arguments) + builder.pairs(pairs)


def _module_state(builder: PickleBuilder, parts: list[Any]) -> bytes:
    pairs, versions = parts
    state = {"dict": [["_metadata", versions]]}
    return builder.value({"OrderedDict": pairs}) + builder.value(state) + pickle.BUILD


_FORMS: dict[str, Callable[[PickleBuilder, Any], bytes]] = {
    "int": lambda _, text: _plain(int(text, 16)),
    "float": lambda _, text: _plain(float(text)),
    "complex": lambda builder, parts: builder.call("builtins.complex", *parts),
    "bytes": lambda builder, text: builder.value(_from_base64(text)),
    "bytearray": lambda builder, text: builder.call("builtins.bytearray", _from_base64(text)),
    "BytesIO": lambda builder, text: builder.call("_io.BytesIO", _from_base64(text)),
    "tuple": lambda builder, parts: builder.value(tuple(parts)),
    "set": lambda builder, parts: builder.call("builtins.set", parts),
    "frozenset": lambda builder, parts: builder.call("builtins.frozenset", parts),
    "range": lambda builder, parts: builder.call("builtins.range", *parts),
    "deque": lambda builder, parts: builder.call("collections.deque", *parts),
    "dict": lambda builder, pairs: pickle.EMPTY_DICT + builder.pairs(pairs),
    "OrderedDict": lambda builder, pairs: builder.call("collections.OrderedDict") + builder.pairs(pairs),
    MODULE_STATE: _module_state,
    "Counter": lambda builder, pairs: builder.call("collections.Counter", {"dict": pairs}),
    "defaultdict": _defaultdict,
    "Namespace": lambda builder, fields: builder.instance("argparse.Namespace", fields),
    "SimpleNamespace": lambda builder, fields: builder.instance("types.SimpleNamespace", fields),
    "Path": lambda builder, text: builder.call("pathlib.PosixPath", text),
    "datetime": _datetime,
    "timedelta": lambda builder, parts: builder.call("datetime.timedelta", *parts),
    "numpy.ndarray": _array,
    "numpy.generic": lambda builder, parts: builder.call(
        "numpy._core.multiarray.scalar", _numpy_dtype(builder, parts[0]), _from_base64(parts[2])
    ),
    "torch.Tensor": _inline_tensor,
    "torch.Size": lambda builder, parts: builder.call("torch.Size", tuple(parts)),
    "torch.dtype": PickleBuilder.dtype,
    "torch.device": lambda builder, text: builder.call("torch.device", text),
    "TorchVersion": lambda builder, text: builder.call("torch.torch_version.TorchVersion", text),
    # The parts of these two are the module, the class, the member's or fields' names, and the content.
    "enum": lambda builder, parts: builder.own_class(parts[0], parts[1], [parts[3]]),
    "namedtuple": lambda builder, parts: builder.own_class(parts[0], parts[1], parts[3]),
    "dataclass": PickleBuilder.dataclass,
}
"""For each tag of a value, the function that returns its opcodes."""
