"""A rank that evaluates each line of its input and prints the value. It loads NCCL locally, as torch does."""
# ruff: noqa: S102, S307, RUF018

import ctypes
import os
import struct
import sys
import threading
from ctypes import byref, c_int, c_long, c_void_p

real, cuda = ctypes.CDLL("libnccl.so.2"), ctypes.CDLL("libcuda.so.1")
ours = ctypes.CDLL(os.environ.get("VLLM_NCCL_SO_PATH"))
INT64, IN_PROGRESS, ONE = 4, 7, c_long(1)
kept: list[object] = []


class UniqueId(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_ubyte * 128),)


def call(name: str, *arguments: object) -> int:
    return int(ours[f"nccl{name}"](*arguments))


def new_id() -> bytes:
    assert not real.ncclGetUniqueId(byref(made := UniqueId()))
    return bytes(made)


def ask(name: str, comm: c_void_p) -> int:
    assert not call(name, comm, byref(answer := c_int()))
    return answer.value


def config(blocking: int, *words: int) -> "ctypes.Array[ctypes.c_char]":
    packed = struct.pack(f"QIIq{len(words)}Q", 24 + 8 * len(words), 0xCAFEBEEF, 23007, blocking, *words)
    return ctypes.create_string_buffer(packed, len(packed))


def init(unique: bytes = bytes(128), rank: int = 0, size: int = 1, given: object = None) -> c_void_p:
    name, comm = "CommInitRankConfig" if given else "CommInitRank", c_void_p()
    assert call(name, byref(comm), size, UniqueId.from_buffer_copy(unique), rank, given) in (0, IN_PROGRESS)
    return comm


def word(value: int) -> object:
    kept.append(made := c_long(value))
    return byref(made)


def reduce(comm: c_void_p, value: int = 1, op: int = 0, stream: int = 1) -> int:
    return call("AllReduce", word(value), word(0), ONE, INT64, op, comm, c_void_p(stream))


def direct(name: str, comm: c_void_p, peer: int) -> int:
    return call(name, word(0), ONE, INT64, peer, comm, None)


def total(comm: c_void_p, value: int, op: int = 0) -> int:
    """The sum over all ranks, or minus the error."""
    error = call("AllReduce", word(value), byref(out := c_long()), ONE, INT64, op, comm, None)
    real.fake_stream_wait(None)
    return -error or out.value


def beside(text: str) -> None:
    """Evaluate on another thread; the value goes into `later`."""
    threading.Thread(target=lambda: later.append(eval(text, globals())), daemon=True).start()


def in_child(text: str) -> int:
    if not (pid := os.fork()):
        os._exit(eval(text, globals()))
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


later: list[object] = []
for line in sys.stdin:
    *statements, last = line.split("; ")
    exec("\n".join(statements))
    print(repr(eval(last)), flush=True)
