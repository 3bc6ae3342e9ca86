"""What a puppet.py needs to share the stand-in's GPU memory as NCCL does."""

import ctypes
import os
import socket
import struct
from ctypes import addressof, c_int, c_uint64, c_void_p
from pathlib import Path

nccl, cuda = ctypes.CDLL("libnccl.so.2"), ctypes.CDLL("libcuda.so.1")
SIZE = 2 << 20
DESCRIPTOR, FABRIC = 1, 8
DEVICE, HOST = 1, 3
READ, READ_WRITE = 1, 3
cuda.cuCtxSetCurrent(c_void_p(1))
post = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
post.bind(f"{os.environ['POST']}/{os.environ['RANK']}")


def attempt(name: str, *words: object) -> int:
    """NCCL calls the driver's function. Returns its result."""
    typed = [c_uint64(word) if isinstance(word, int) else word for word in (*words, 0, 0, 0, 0, 0)]
    return int(nccl.hollow_relay(cuda[f"cu{name}"], *typed[:5]))


def cu(name: str, *words: object) -> None:
    assert not attempt(name, *words), name


def make(name: str, *words: object) -> int:
    made = c_uint64()
    cu(name, addressof(made), *words)
    return made.value


def allow(address: int, size: int, gpu: int, flags: int) -> None:
    cu("MemSetAccess", address, size, struct.pack("iii", DEVICE, gpu, flags), 1)


def rights(address: int) -> list[int]:
    return [make("MemGetAccess", struct.pack("ii", DEVICE, gpu), address) for gpu in range(3)]


def place(*handles: int) -> int:
    """Maps them side by side, as the segments of a registered buffer."""
    address = make("MemAddressReserve", len(handles) * SIZE)
    for number, handle in enumerate(handles):
        cu("MemMap", address + number * SIZE, SIZE, 0, handle)
    allow(address, len(handles) * SIZE, 0, READ_WRITE)
    return address


def at(address: int) -> c_int:
    return c_int.from_address(address)


def allocate(value: int, location: int = DEVICE) -> int:
    address = place(make("MemCreate", SIZE, struct.pack("iiii16x", 1, DESCRIPTOR, location, 0)))
    at(address).value = value
    return address


def free(address: int) -> None:
    handle = make("MemRetainAllocationHandle", address)
    cu("MemRelease", handle)
    cu("MemUnmap", address, SIZE)
    cu("MemRelease", handle)


def send(address: int, rank: int) -> None:
    handle = make("MemRetainAllocationHandle", address)
    fd = make("MemExportToShareableHandle", handle, DESCRIPTOR)
    enclosed = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd))]
    post.sendmsg([b"."], enclosed, 0, f"{os.environ['POST']}/{rank}")
    os.close(fd)
    cu("MemRelease", handle)


def receive(kind: int = DESCRIPTOR) -> int:
    [fd] = socket.recv_fds(post, 1, 1)[1]
    handle = make("MemImportFromShareableHandle", fd, kind)
    os.close(fd)
    return handle


def drivers_handle(address: int) -> int:
    """As a caller other than NCCL gets it."""
    handle = c_uint64()
    assert not cuda.cuMemRetainAllocationHandle(ctypes.byref(handle), c_void_p(address))
    assert not cuda.cuMemRelease(handle)
    return handle.value


def name_of_exports() -> str:
    """The abstract socket on which this process answers its importers."""
    links = {os.path.realpath(f"/proc/self/fd/{fd}").rpartition("/")[2] for fd in os.listdir("/proc/self/fd")}
    table = Path("/proc/net/unix").read_text(errors="replace").splitlines()
    rows = [row.split() for row in table if "@cwsnap-exports-" in row]
    return next(("\0" + row[7][1:] for row in rows if f"socket:[{row[6]}]" in links), "")
