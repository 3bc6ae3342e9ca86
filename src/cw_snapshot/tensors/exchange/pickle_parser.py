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
_MODULE_ALIASES = {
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
# The struct format of each opcode's argument.
_NUMBERS = {pickle.BININT1: "<B", pickle.BININT2: "<H", pickle.BININT: "<i", pickle.BINFLOAT: ">d"}
_MEMO_PUTS = {pickle.BINPUT: "<B", pickle.LONG_BINPUT: "<I"}
_MEMO_GETS = {pickle.BINGET: "<B", pickle.LONG_BINGET: "<I"}
# The bytes to skip after each opcode.
_IGNORED = {pickle.PROTO: 1, pickle.FRAME: 8}
# The number of objects that each opcode takes from the stack.
_TUPLES = {pickle.TUPLE1: 1, pickle.TUPLE2: 2, pickle.TUPLE3: 3}
_ADDS_ONE_ITEM = {pickle.APPEND: 1, pickle.SETITEM: 2}


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogatepass")


def _integer(data: bytes) -> int:
    return int.from_bytes(data, "little", signed=True)


# Opcodes that a length and that many bytes follow: the length's format, and what converts the bytes.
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
        self._outer_stacks: list[list[Any]] = []
        """The stacks that MARK opcodes have set aside."""
        self._memo: dict[int, Any] = {}

    @property
    def position(self) -> int:
        return self._stream.tell()

    def parse(self) -> Any:
        """Return the next pickle's object, made of plain values, lists, tuples, names and calls.

        Lists and calls may hold themselves. A damaged pickle raises one of `MALFORMED`.
        """
        self._stack = []
        self._outer_stacks = []
        self._memo = {}
        count = 0
        while True:
            opcode = self._read(1)
            if opcode == pickle.STOP:
                break
            count += 1
            if count % _OPCODES_PER_CHECK == 0:
                require_memory(_OPCODES_PER_CHECK * _BYTES_PER_OPCODE, "reading a pickle")
            # Each of these methods returns whether the opcode is of its kind.
            is_supported = (
                self._run_plain_opcode(opcode)
                or self._run_container_opcode(opcode)
                or self._run_object_opcode(opcode)
            )
            if not is_supported:
                raise ValueError(f"its pickle has the unsupported opcode {opcode!r}")
        (root,) = self._stack
        return root

    def _run_plain_opcode(self, opcode: bytes) -> bool:
        if opcode in _MEMO_PUTS:
            self._memo[self._read_number(_MEMO_PUTS[opcode])] = self._stack[-1]
        elif opcode == pickle.MEMOIZE:
            self._memo[len(self._memo)] = self._stack[-1]
        elif opcode in _MEMO_GETS:
            self._stack.append(self._memo[self._read_number(_MEMO_GETS[opcode])])
        elif opcode in _NUMBERS:
            self._stack.append(self._read_number(_NUMBERS[opcode]))
        elif opcode in _CONSTANTS:
            self._stack.append(_CONSTANTS[opcode])
        elif opcode in _SIZED:
            struct_format, convert = _SIZED[opcode]
            size = self._read_number(struct_format)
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

    def _run_container_opcode(self, opcode: bytes) -> bool:
        container: object
        if opcode == pickle.MARK:
            self._outer_stacks.append(self._stack)
            self._stack = []
            return True
        if opcode in _ADDS_ONE_ITEM or opcode in (pickle.APPENDS, pickle.SETITEMS, pickle.ADDITEMS):
            if opcode in _ADDS_ONE_ITEM:
                items = self._pop(count=_ADDS_ONE_ITEM[opcode])
            else:
                items = self._pop_to_mark()
            container = self._stack.pop()
            members = container.items if isinstance(container, PickledCall) else container
            members.extend(items)
        elif opcode in _TUPLES:
            container = tuple(self._pop(_TUPLES[opcode]))
        elif opcode == pickle.TUPLE:
            container = tuple(self._pop_to_mark())
        elif opcode == pickle.EMPTY_LIST:
            container = []
        elif opcode == pickle.EMPTY_DICT:
            container = PickledCall(DICT)
        elif opcode == pickle.EMPTY_SET:
            container = PickledCall("builtins.set")
        elif opcode == pickle.FROZENSET:
            container = PickledCall("builtins.frozenset", (self._pop_to_mark(),))
        else:
            return False
        self._stack.append(container)
        return True

    def _run_object_opcode(self, opcode: bytes) -> bool:
        new_object: object
        if opcode == pickle.GLOBAL:
            new_object = self._record_name(module=self._read_line(), name=self._read_line())
        elif opcode == pickle.STACK_GLOBAL:
            new_object = self._record_name(*self._pop(2))
        elif opcode in (pickle.REDUCE, pickle.NEWOBJ):
            function, arguments = self._pop(2)
            if type(arguments) is not tuple:
                raise ValueError("its pickle has a call without arguments")
            name = function.name if type(function) is PickledName else "the result of another call"
            new_object = PickledCall(name, arguments)
        elif opcode == pickle.NEWOBJ_EX:
            pickled_class, _arguments, _keywords = self._pop(3)
            new_object = PickledCall(f"{pickled_class.name[:_LONGEST_NAME]} with keyword arguments")
        elif opcode == pickle.BINPERSID:
            new_object = PickledCall(PERSISTENT, (self._stack.pop(),))
            self.persistent.append(new_object)
        elif opcode == pickle.BUILD:
            new_object, state = self._pop(2)
            if not isinstance(new_object, PickledCall):
                raise ValueError("its pickle sets the state of a plain value")
            new_object.state = state
        else:
            return False
        self._stack.append(new_object)
        return True

    def _record_name(self, module: Any, name: Any) -> PickledName:
        are_text = type(module) is str and type(name) is str
        if not are_text or len(module) + len(name) > _LONGEST_NAME:
            raise ValueError("its pickle has an impossible name of a class")
        # A name gets into messages, so it must not hold a terminal's control characters.
        pickled_name = PickledName(ascii(f"{_MODULE_ALIASES.get(module, module)}.{name}")[1:-1])
        self.names.add(pickled_name.name)
        return pickled_name

    def _pop(self, count: int) -> list[Any]:
        """Remove the top `count` objects from the stack, and return them in the order they were pushed."""
        return [self._stack.pop() for _ in range(count)][::-1]

    def _pop_to_mark(self) -> list[Any]:
        marked_items = self._stack
        self._stack = self._outer_stacks.pop()
        return marked_items

    def _read_line(self) -> str:
        line = self._stream.readline(_LONGEST_NAME)
        if not line.endswith(b"\n"):
            raise ValueError("its pickle ends within a name")
        return line[:-1].decode()

    def _read_number(self, struct_format: str) -> Any:
        return struct.unpack(struct_format, self._read(struct.calcsize(struct_format)))[0]

    def _read(self, size: int) -> bytes:
        data = self._stream.read(size)
        if len(data) < size:
            raise ValueError("its pickle ends too early")
        return data
