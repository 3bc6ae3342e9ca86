"""Parsing a pickle into a description of what unpickling would do. Nothing is imported, called or hashed.

Python's own unpickler is not used even with a table of names. It hashes keys and sizes its memo as the
file says, so a few bytes can crash the process or exhaust the memory.
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot.tensors.exchange.inputs import Extent
from cw_snapshot.tensors.host_memory import require_memory

MAX_TEXT = 128 << 20
"""The most bytes of one string. No manifest could hold a longer one."""
_LONGEST_NAME = 500
_OPCODES_PER_CHECK = 1 << 19
_BYTES_PER_OPCODE = 320
_MODULES = {
    "__builtin__": "builtins",
    "pathlib._local": "pathlib",
    "numpy.core.multiarray": "numpy._core.multiarray",
}


@dataclass(frozen=True, slots=True)
class PickledName:
    """A class, function or constant that unpickling would import, as `module.name`."""

    name: str


@dataclass(eq=False, repr=False, slots=True)
class PickledCall:
    """An object that unpickling would make by calling `name`, and would then fill."""

    name: str
    arguments: tuple[Any, ...] = ()
    state: Any = None
    items: list[Any] = field(default_factory=list)
    """What would be added. For a mapping, keys and values in turn."""

    def pairs(self) -> list[tuple[Any, Any]]:
        return list(zip(self.items[::2], self.items[1::2], strict=True))


DICT = "builtins.dict"
PERSISTENT = "a persistent id"
"""The name of the call that stands for a storage of torch."""

_CONSTANTS = {pickle.NONE: None, pickle.NEWTRUE: True, pickle.NEWFALSE: False, pickle.EMPTY_TUPLE: ()}
_NUMBERS = {pickle.BININT1: "<B", pickle.BININT2: "<H", pickle.BININT: "<i", pickle.BINFLOAT: ">d"}
_PUTS = {pickle.BINPUT: "<B", pickle.LONG_BINPUT: "<I"}
_GETS = {pickle.BINGET: "<B", pickle.LONG_BINGET: "<I"}
_IGNORED = {pickle.PROTO: 1, pickle.FRAME: 8}
_TUPLES = {pickle.TUPLE1: 1, pickle.TUPLE2: 2, pickle.TUPLE3: 3}
_SINGLE_ITEMS = {pickle.APPEND: 1, pickle.SETITEM: 2}


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogatepass")


def _integer(data: bytes) -> int:
    return int.from_bytes(data, "little", signed=True)


_SIZED: dict[bytes, tuple[str, Callable[[bytes], object]]] = {
    pickle.SHORT_BINUNICODE: ("<B", _text),
    pickle.BINUNICODE: ("<I", _text),
    pickle.BINUNICODE8: ("<Q", _text),
    pickle.SHORT_BINSTRING: ("<B", _text),
    pickle.BINSTRING: ("<I", _text),
    pickle.SHORT_BINBYTES: ("<B", bytes),
    pickle.BINBYTES: ("<I", bytes),
    pickle.BINBYTES8: ("<Q", bytes),
    pickle.BYTEARRAY8: ("<Q", lambda data: PickledCall("builtins.bytearray", (data,))),
    pickle.LONG1: ("<B", _integer),
    pickle.LONG4: ("<I", _integer),
}


class PickleParser:
    """Parses the pickles, of protocols 2 to 5, that follow each other in some bytes of a file."""

    def __init__(self, data: Extent) -> None:
        self._stream = data.stream()
        self._size = data.size
        self.names: set[str] = set()
        """Every name that the pickles so far would import."""
        self.persistent: list[PickledCall] = []
        """Every persistent id of the pickles so far."""
        self._stack: list[Any] = []
        self._below: list[list[Any]] = []
        self._memo: dict[int, Any] = {}

    @property
    def position(self) -> int:
        return self._stream.tell()

    def parse(self) -> Any:
        """Return the next pickle's object, made of plain values, lists, tuples, names and calls.

        Lists and calls may hold themselves. A damaged pickle raises one of `MALFORMED`.
        """
        self._stack = []
        self._below = []
        self._memo = {}
        count = 0
        while (opcode := self._read(1)) != pickle.STOP:
            count += 1
            if count % _OPCODES_PER_CHECK == 0:
                require_memory(_OPCODES_PER_CHECK * _BYTES_PER_OPCODE, "reading a pickle")
            if not (self._plain(opcode) or self._container(opcode) or self._object(opcode)):
                raise ValueError(f"its pickle has the unsupported opcode {opcode!r}")
        (found,) = self._stack
        return found

    def _plain(self, opcode: bytes) -> bool:
        if opcode in _PUTS:
            self._memo[self._number(_PUTS[opcode])] = self._stack[-1]
        elif opcode == pickle.MEMOIZE:
            self._memo[len(self._memo)] = self._stack[-1]
        elif opcode in _GETS:
            self._stack.append(self._memo[self._number(_GETS[opcode])])
        elif opcode in _NUMBERS:
            self._stack.append(self._number(_NUMBERS[opcode]))
        elif opcode in _CONSTANTS:
            self._stack.append(_CONSTANTS[opcode])
        elif opcode in _SIZED:
            form, convert = _SIZED[opcode]
            size = self._number(form)
            if size > min(MAX_TEXT, self._size):
                raise ValueError(f"its pickle has a string of {size} bytes")
            self._stack.append(convert(self._read(size)))
        elif opcode in _IGNORED:
            self._read(_IGNORED[opcode])
        elif opcode == pickle.POP:
            self._stack.pop()
        else:
            return False
        return True

    def _container(self, opcode: bytes) -> bool:
        made: object
        if opcode == pickle.MARK:
            self._below.append(self._stack)
            self._stack = []
            return True
        if opcode in _SINGLE_ITEMS or opcode in (pickle.APPENDS, pickle.SETITEMS, pickle.ADDITEMS):
            items = self._take(_SINGLE_ITEMS[opcode]) if opcode in _SINGLE_ITEMS else self._take_marked()
            made = self._stack.pop()
            (made.items if isinstance(made, PickledCall) else made).extend(items)
        elif opcode in _TUPLES:
            made = tuple(self._take(_TUPLES[opcode]))
        elif opcode == pickle.TUPLE:
            made = tuple(self._take_marked())
        elif opcode == pickle.EMPTY_LIST:
            made = []
        elif opcode == pickle.EMPTY_DICT:
            made = PickledCall(DICT)
        elif opcode == pickle.EMPTY_SET:
            made = PickledCall("builtins.set")
        elif opcode == pickle.FROZENSET:
            made = PickledCall("builtins.frozenset", (self._take_marked(),))
        else:
            return False
        self._stack.append(made)
        return True

    def _object(self, opcode: bytes) -> bool:
        made: object
        if opcode == pickle.GLOBAL:
            made = self._name(self._line(), self._line())
        elif opcode == pickle.STACK_GLOBAL:
            made = self._name(*self._take(2))
        elif opcode in (pickle.REDUCE, pickle.NEWOBJ):
            function, arguments = self._take(2)
            if type(arguments) is not tuple:
                raise ValueError("its pickle has a call without arguments")
            name = function.name if type(function) is PickledName else "the result of another call"
            made = PickledCall(name, arguments)
        elif opcode == pickle.NEWOBJ_EX:
            made = PickledCall(f"{self._take(3)[0].name[:_LONGEST_NAME]} with keyword arguments")
        elif opcode == pickle.BINPERSID:
            made = PickledCall(PERSISTENT, (self._stack.pop(),))
            self.persistent.append(made)
        elif opcode == pickle.BUILD:
            made, state = self._take(2)
            if not isinstance(made, PickledCall):
                raise ValueError("its pickle sets the state of a plain value")
            made.state = state
        else:
            return False
        self._stack.append(made)
        return True

    def _name(self, module: object, name: object) -> PickledName:
        if type(module) is not str or type(name) is not str or len(module) + len(name) > _LONGEST_NAME:
            raise ValueError("its pickle has an impossible name of a class")
        # A name gets into messages, so it must not hold a terminal's control characters.
        found = PickledName(ascii(f"{_MODULES.get(module, module)}.{name}")[1:-1])
        self.names.add(found.name)
        return found

    def _take(self, count: int) -> list[Any]:
        return [self._stack.pop() for _ in range(count)][::-1]

    def _take_marked(self) -> list[Any]:
        taken = self._stack
        self._stack = self._below.pop()
        return taken

    def _line(self) -> str:
        line = self._stream.readline(_LONGEST_NAME)
        if not line.endswith(b"\n"):
            raise ValueError("its pickle ends within a name")
        return line[:-1].decode()

    def _number(self, form: str) -> Any:
        return struct.unpack(form, self._read(struct.calcsize(form)))[0]

    def _read(self, size: int) -> bytes:
        data = self._stream.read(size)
        if len(data) < size:
            raise ValueError("its pickle ends too early")
        return data
