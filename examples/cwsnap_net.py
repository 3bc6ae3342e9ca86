"""NCCL's view of a net plugin, for Python: load one, connect, send and receive memory. No GPU, no NCCL.

The tables and their versions are described in native/nccl_net/abi.h.
"""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

HANDLE_BYTES = 128
REMOTE_ERROR = 6
HOST, CUDA = 1, 2
"""Kinds of memory."""
_SLOTS = (  # noqa: SIM905 - one word each
    "init devices getProperties listen connect accept regMr regMrDmaBuf deregMr isend irecv iflush test "
    "closeSend closeRecv closeListen getDeviceMr irecvConsumed makeVDevice finalize setNetAttr"
).split()
_NULL = ctypes.c_void_p(None)
T = TypeVar("T")


class NetError(Exception):
    """The plugin returned an error; `code` is a ncclResult_t."""

    def __init__(self, what: str, code: int) -> None:
        super().__init__(f"{what}: ncclResult_t {code}")
        self.code = code


class Plugin:
    """A net plugin, loaded as NCCL does it.

    :param version: of the interface: 6, 8, 10, 11 or 12.
    :param traffic_class: of NCCL's communicator, from version 10 on; -1 for none.
    """

    def __init__(self, path: Path | str, version: int = 11, traffic_class: int = -1) -> None:
        self._config = ctypes.byref(ctypes.c_int(traffic_class))
        self._context = ctypes.c_void_p()
        self.library = ctypes.CDLL(str(path))
        self.version = version
        table = ctypes.addressof(ctypes.c_char.in_dll(self.library, f"ncclNetPlugin_v{version}"))
        count = {6: 16, 8: 18, 10: 19, 11: 21, 12: 21}[version]
        words = (ctypes.c_void_p * (count + 1)).from_address(table)
        self.name = ctypes.string_at(words[0] or 0).decode()
        prototype = ctypes.CFUNCTYPE(ctypes.c_int)
        self._functions: dict[str, Callable[..., int]] = {
            name: prototype(address) for name, address in zip(_SLOTS, words[1:], strict=False) if address
        }
        self._size = ctypes.c_size_t if version >= 10 else ctypes.c_int
        if version >= 11:
            self._call("init", ctypes.byref(self._context), ctypes.c_uint64(1), self._config, _NULL, _NULL)
        elif version == 10:
            self._call("init", _NULL, _NULL)
        else:
            self._call("init", _NULL)

    def _call(self, name: str, *arguments: Any) -> None:
        if code := self._functions[name](*arguments):
            raise NetError(name, code)

    def finalize(self) -> None:
        if self.version >= 11:
            self._call("finalize", self._context)

    def devices(self) -> int:
        count = ctypes.c_int()
        self._call("devices", ctypes.byref(count))
        return count.value

    def properties(self, device: int) -> bytes:
        """The structure of this version, as bytes; more than it has stays 0xff."""
        found = ctypes.create_string_buffer(b"\xff" * 256, 256)
        self._call("getProperties", ctypes.c_int(device), found)
        return found.raw

    def listen(self, device: int = 0) -> tuple[bytes, ctypes.c_void_p]:
        """The handle that the peer needs to connect, and the listener."""
        handle = ctypes.create_string_buffer(HANDLE_BYTES)
        listener = ctypes.c_void_p()
        context = [self._context] if self.version >= 11 else []
        self._call("listen", *context, ctypes.c_int(device), handle, ctypes.byref(listener))
        return handle.raw, listener

    def connecting(self, handle: bytes, device: int = 0) -> Callable[[], ctypes.c_void_p | None]:
        """A function to call until it returns the sending communicator."""
        state = ctypes.create_string_buffer(handle, HANDLE_BYTES)
        device_handle = [_NULL] if self.version >= 8 else []
        before = [self._context] if self.version >= 11 else []
        config = [self._config] if self.version == 10 else []

        def attempt() -> ctypes.c_void_p | None:
            comm = ctypes.c_void_p()
            words = [*before, ctypes.c_int(device), *config, state, ctypes.byref(comm), *device_handle]
            self._call("connect", *words)
            return comm if comm.value else None

        return attempt

    def accept(self, listener: ctypes.c_void_p) -> ctypes.c_void_p | None:
        """The receiving communicator, or None: call again."""
        comm = ctypes.c_void_p()
        device_handle = [_NULL] if self.version >= 8 else []
        self._call("accept", listener, ctypes.byref(comm), *device_handle)
        return comm if comm.value else None

    def register(self, comm: ctypes.c_void_p, address: int, size: int, kind: int = HOST) -> ctypes.c_void_p:
        """The region by which this communicator may use the memory. RDMA needs one; TCP does not."""
        region = ctypes.c_void_p()
        length = ctypes.c_size_t(size) if self.version >= 8 else ctypes.c_int(size)
        self._call("regMr", comm, ctypes.c_void_p(address), length, ctypes.c_int(kind), ctypes.byref(region))
        return region

    def register_dmabuf(
        self, comm: ctypes.c_void_p, address: int, size: int, fd: int, offset: int = 0
    ) -> ctypes.c_void_p:
        """The region of GPU memory that lies at `offset` in a dmabuf."""
        region = ctypes.c_void_p()
        memory = [ctypes.c_void_p(address), ctypes.c_size_t(size), ctypes.c_int(CUDA)]
        dmabuf = [ctypes.c_uint64(offset), ctypes.c_int(fd)]
        self._call("regMrDmaBuf", comm, *memory, *dmabuf, ctypes.byref(region))
        return region

    def deregister(self, comm: ctypes.c_void_p, region: ctypes.c_void_p) -> None:
        self._call("deregMr", comm, region)

    def isend(
        self, comm: ctypes.c_void_p, address: int, size: int, tag: int = 0, region: ctypes.c_void_p = _NULL
    ) -> ctypes.c_void_p | None:
        """Begin to send memory; None: call again."""
        request = ctypes.c_void_p()
        profiler = [_NULL] if self.version >= 10 else []
        words = [comm, ctypes.c_void_p(address), self._size(size), ctypes.c_int(tag), region, *profiler]
        self._call("isend", *words, ctypes.byref(request))
        return request if request.value else None

    def irecv(
        self, comm: ctypes.c_void_p, buffers: Sequence[tuple[int, int, int]], region: ctypes.c_void_p = _NULL
    ) -> ctypes.c_void_p | None:
        """Begin to receive into buffers of (address, size, tag); None: call again."""
        count = len(buffers)
        addresses = (ctypes.c_void_p * count)(*(address for address, _, _ in buffers))
        sizes = (self._size * count)(*(size for _, size, _ in buffers))
        tags = (ctypes.c_int * count)(*(tag for _, _, tag in buffers))
        regions = (ctypes.c_void_p * count)(*[region] * count)
        request = ctypes.c_void_p(1)  # NCCL's offer to do without a completion
        profiler = [(ctypes.c_void_p * count)()] if self.version >= 10 else []
        words = [comm, ctypes.c_int(count), addresses, sizes, tags, regions, *profiler]
        self._call("irecv", *words, ctypes.byref(request))
        return request if request.value else None

    def iflush(
        self, comm: ctypes.c_void_p, buffers: Sequence[tuple[int, int]], region: ctypes.c_void_p
    ) -> ctypes.c_void_p | None:
        """Begin to make received buffers of (address, size) visible to the GPU; None: they are."""
        count = len(buffers)
        addresses = (ctypes.c_void_p * count)(*(address for address, _ in buffers))
        sizes = (ctypes.c_int * count)(*(size for _, size in buffers))
        regions = (ctypes.c_void_p * count)(*[region] * count)
        request = ctypes.c_void_p()
        self._call("iflush", comm, ctypes.c_int(count), addresses, sizes, regions, ctypes.byref(request))
        return request if request.value else None

    def test(self, request: ctypes.c_void_p) -> list[int] | None:
        """Sizes of what was sent or received once the request is complete, which frees it."""
        done = ctypes.c_int()
        sizes = (ctypes.c_int * 8)()
        self._call("test", request, ctypes.byref(done), sizes)
        return list(sizes) if done.value else None

    def close_send(self, comm: ctypes.c_void_p) -> None:
        self._call("closeSend", comm)

    def close_receive(self, comm: ctypes.c_void_p) -> None:
        self._call("closeRecv", comm)

    def close_listen(self, listener: ctypes.c_void_p) -> None:
        self._call("closeListen", listener)


def until(ask: Callable[[], T | None], limit: float = 60.0) -> T:
    """Call again until there is an answer.

    :param limit: seconds.
    :raises TimeoutError: there was none.
    """
    end = time.monotonic() + limit
    pause = 0.0
    while (answer := ask()) is None:
        if time.monotonic() > end:
            raise TimeoutError
        time.sleep(pause)
        pause = min(pause + 2e-6, 1e-3)
    return answer
