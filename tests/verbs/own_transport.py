"""Drives the InfiniBand transport of one of NVIDIA's builds of NCCL by hand, through libcwverbs.so.

own_transport.py LIBNCCL LIBCWVERBS TABLE: TABLE is a library with room for a plugin's table. For each line of
input, it opens the devices, sends a message between two of them, closes them, and prints the message.
"""

from __future__ import annotations

import ctypes
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from examples.cwsnap_net import Plugin, until

TABLE_BYTES = 176


def address_of(nccl: ctypes.CDLL, path: str, symbol: str) -> int:
    """NCCL does not export its transport, but NVIDIA's builds are not stripped."""
    listed = subprocess.check_output(["nm", "--defined-only", path], text=True).splitlines()
    offsets = {line.split()[-1]: int(line.split()[0], 16) for line in listed}
    exported = ctypes.cast(nccl.ncclGetVersion, ctypes.c_void_p).value or 0
    return exported - offsets["ncclGetVersion"] + offsets[symbol]


def carry(transport: Plugin, message: bytes) -> bytes:
    handle, listener = transport.listen(1)
    connect = transport.connecting(handle, 0)
    ends: list[ctypes.c_void_p | None] = [None, None]

    def connected() -> tuple[ctypes.c_void_p, ctypes.c_void_p] | None:
        ends[:] = ends[0] or connect(), ends[1] or transport.accept(listener)
        return (ends[0], ends[1]) if ends[0] and ends[1] else None

    sender, receiver = until(connected)
    size = len(message)
    source, target = ctypes.create_string_buffer(message), ctypes.create_string_buffer(size)
    sending = transport.register(sender, ctypes.addressof(source), size)
    receiving = transport.register(receiver, ctypes.addressof(target), size)
    receive = until(lambda: transport.irecv(receiver, [(ctypes.addressof(target), size, 0)], receiving))
    send = until(lambda: transport.isend(sender, ctypes.addressof(source), size, 0, sending), 20)
    until(lambda: transport.test(send))
    until(lambda: transport.test(receive))
    transport.deregister(sender, sending)
    transport.deregister(receiver, receiving)
    transport.close_send(sender)
    transport.close_receive(receiver)
    transport.close_listen(listener)
    return target.raw


def main(nccl_path: str, verbs_path: str, table_path: str) -> None:
    nccl, verbs, holder = ctypes.CDLL(nccl_path), ctypes.CDLL(verbs_path), ctypes.CDLL(table_path)
    if not verbs.cw_verbs_choose(ctypes.c_void_p(nccl._handle)):
        sys.exit("libcwverbs.so does not serve this NCCL")
    ctypes.memmove(holder.ncclNetPlugin_v12, address_of(nccl, nccl_path, "ncclNetIb"), TABLE_BYTES)
    why = ctypes.create_string_buffer(200)
    for line in sys.stdin:
        if verbs.cw_verbs_up(why, len(why)):
            sys.exit(why.value.decode())
        transport = Plugin(table_path, 12)
        arrived = carry(transport, line.encode())
        transport.finalize()
        if verbs.cw_verbs_down(why, len(why)):
            sys.exit(why.value.decode())
        print(arrived.decode(), end="", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
