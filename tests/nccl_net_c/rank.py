"""A process with the plugin, which makes only the calls that a test asks for. See ranks.py.

rank.py PLUGIN VERSION: reads pickled calls of `Calls` from stdin, and writes their results to stdout.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import pickle
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[2]))

from examples.cwsnap_net import CUDA, HOST, NetError, Plugin

ARENA = 65 << 20
UNWRITTEN = b"?"
THROUGH_PCIE = 1
"""CU_MEM_RANGE_FLAG_DMA_BUF_MAPPING_TYPE_PCIE."""


def exported_by_cuda() -> tuple[int, int]:
    """Return the address and the dma-buf of new memory on the third GPU of the stand-in for CUDA."""
    cuda = ctypes.CDLL("libcuda.so.1")
    address = ctypes.c_uint64()
    fd = ctypes.c_int()
    size = ctypes.c_size_t(ARENA)
    flags = ctypes.c_uint64(THROUGH_PCIE)
    assert not cuda.cuCtxSetCurrent(ctypes.c_void_p(3))
    assert not cuda.cuMemAlloc_v2(ctypes.byref(address), size)
    assert not cuda.cuMemGetHandleForAddressRange(ctypes.byref(fd), address, size, 1, flags)
    return address.value, fd.value


class Arena:
    """The registered memory of a communicator. No place is used twice, so that a late write shows."""

    def __init__(self, plugin: Plugin, comm: ctypes.c_void_p, kind: str = "host") -> None:
        """:param kind: `host`, or GPU memory as `peer`, `dmabuf` or `cuda`."""
        if kind == "cuda":
            self.start, fd = exported_by_cuda()
            self.free = self.start
            self.region = plugin.register_dmabuf(comm, self.start, ARENA, fd)
            os.close(fd)
            return
        fd = os.memfd_create("dmabuf") if kind == "dmabuf" else -1
        if fd >= 0:
            os.ftruncate(fd, ARENA)
        self.memory = mmap.mmap(fd, ARENA, mmap.MAP_PRIVATE if fd < 0 else mmap.MAP_SHARED)
        self.start = self.free = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        if fd < 0:
            self.region = plugin.register(comm, self.start, ARENA, HOST if kind == "host" else CUDA)
        else:
            self.region = plugin.register_dmabuf(comm, self.start, ARENA, fd)
            os.close(fd)  # at once, as NCCL does

    def put(self, content: bytes) -> int:
        address, self.free = self.free, self.free + len(content)
        assert self.free <= self.start + ARENA
        ctypes.memmove(address, content, len(content))
        return address


class Calls:
    """Listeners and communicators are their addresses. Requests are numbers, which are not reused."""

    def __init__(self) -> None:
        self._attempts: dict[bytes, Callable[[], ctypes.c_void_p | None]] = {}
        self._arenas: dict[int, Arena] = {}
        self._closed: list[Arena] = []
        self._open: dict[int, tuple[int, ctypes.c_void_p]] = {}
        self._results: list[list[int] | int | None] = []

    def init(self, traffic_class: int = -1) -> None:
        self._plugin = Plugin(sys.argv[1], int(sys.argv[2]), traffic_class)

    def plugin(self, method: str, *arguments: Any) -> Any:
        return getattr(self._plugin, method)(*arguments)

    def obstacle(self) -> bytes | None:
        ask = ctypes.CDLL(sys.argv[1]).cw_net_obstacle
        ask.restype = ctypes.c_char_p
        return ask()  # type: ignore[no-any-return]

    def listen(self, device: int) -> tuple[bytes, int | None]:
        handle, listener = self._plugin.listen(device)
        return handle, listener.value

    def close_listen(self, listener: int) -> None:
        self._plugin.close_listen(ctypes.c_void_p(listener))

    def connect(self, handle: bytes, device: int) -> int | None:
        return self._adopt(self._attempts.setdefault(handle, self._plugin.connecting(handle, device))())

    def accept(self, listener: int) -> int | None:
        return self._adopt(self._plugin.accept(ctypes.c_void_p(listener)))

    def use_memory(self, comm: int, kind: str) -> None:
        """Give an idle communicator another arena."""
        old, self._arenas[comm] = self._arenas[comm], Arena(self._plugin, ctypes.c_void_p(comm), kind)
        self._plugin.deregister(ctypes.c_void_p(comm), old.region)

    def register(self, comm: int, address: int, size: int) -> int | None:
        return self._plugin.register(ctypes.c_void_p(comm), address, size).value

    def deregister(self, comm: int, region: int) -> None:
        self._plugin.deregister(ctypes.c_void_p(comm), ctypes.c_void_p(region))

    def put(self, comm: int, content: bytes) -> int:
        return self._arenas[comm].put(content)

    def read(self, address: int, size: int) -> bytes:
        return ctypes.string_at(address, size)

    def write(self, address: int, content: bytes) -> None:
        ctypes.memmove(address, content, len(content))

    def isend(self, comm: int, address: int, size: int, tag: int) -> int | None:
        region = self._arenas[comm].region
        return self._note(comm, self._plugin.isend(ctypes.c_void_p(comm), address, size, tag, region))

    def irecv(self, comm: int, buffers: Sequence[tuple[int, int, int]]) -> int | None:
        return self._note(comm, self._plugin.irecv(ctypes.c_void_p(comm), buffers, self._arenas[comm].region))

    def iflush(self, comm: int, buffers: Sequence[tuple[int, int]]) -> int | None:
        region = self._arenas[comm].region
        return self._note(comm, self._plugin.iflush(ctypes.c_void_p(comm), buffers, region))

    def poll(self) -> None:
        """Test every open request once, as NCCL's proxy does."""
        for number, (_, request) in list(self._open.items()):
            try:
                self._results[number] = self._plugin.test(request)
            except NetError as error:
                self._results[number] = error.code
            if self._results[number] is not None:
                del self._open[number]

    def result(self, request: int) -> list[int] | None:
        self.poll()
        result = self._results[request]
        if isinstance(result, int):
            raise NetError("test", result)
        return result

    def close(self, comm: int, sends: bool) -> None:
        self._open = {number: entry for number, entry in self._open.items() if entry[0] != comm}
        self._closed.append(self._arenas.pop(comm))
        self._plugin.deregister(ctypes.c_void_p(comm), self._closed[-1].region)
        (self._plugin.close_send if sends else self._plugin.close_receive)(ctypes.c_void_p(comm))

    def _adopt(self, comm: ctypes.c_void_p | None) -> int | None:
        if comm and comm.value:
            self._arenas[comm.value] = Arena(self._plugin, comm)
        return comm.value if comm else None

    def _note(self, comm: int, request: ctypes.c_void_p | None) -> int | None:
        if request is None:
            return None
        assert request.value != 1, "the plugin took the offer to do without a completion"
        self._open[len(self._results)] = comm, request
        self._results.append(None)
        return len(self._results) - 1


def main() -> None:
    calls = Calls()
    while sys.stdin.buffer.peek():
        name, arguments = pickle.load(sys.stdin.buffer)  # noqa: S301 - our own pipe
        try:
            answer = 0, getattr(calls, name)(*arguments)
        except NetError as error:
            answer = error.code, None
        sys.stdout.buffer.write(pickle.dumps(answer))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
