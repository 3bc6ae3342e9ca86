"""A job with many connected TCP sockets, each with unread bytes: connections.py SOCKETS [SECONDS A ROUND].

On two nodes each has that many, and the first accepts them, as the store of rank 0 does. It reports
stalls as benchmarks/jobs/writer.c does.
"""

import itertools
import os
import resource
import socket
import sys
import time

PORT = 29611


def connect(address: tuple[str, int]) -> socket.socket:
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            time.sleep(0.1)


def sockets(count: int) -> list[tuple[int, socket.socket]]:
    """Each with the number of its connection."""
    if os.environ.get("NNODES") != "2":
        server = socket.create_server(("127.0.0.1", 0))
        pairs = [(connect(server.getsockname()), server.accept()[0]) for _ in range(count // 2)]
        return [(number, end) for number, pair in enumerate(pairs) for end in pair]
    if os.environ["NODE_RANK"] == "0":
        server = socket.create_server(("", PORT), backlog=4096)
        ends = [server.accept()[0] for _ in range(count)]
        return [(int.from_bytes(end.recv(4, socket.MSG_WAITALL)), end) for end in ends]
    found = [(number, connect((os.environ["MASTER_ADDR"], PORT))) for number in range(count)]
    for number, end in found:
        end.sendall(number.to_bytes(4))
    return found


def wait(seconds: float) -> None:
    until = (last := time.monotonic()) + seconds
    while last < until:
        time.sleep(0.002)
        if (now := time.monotonic()) - last > 0.01:  # plain criu can need less than 0.05 s
            print(f"stall {now:.6f} {(now - last) * 1e6:.0f}")
        last = now


def main() -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    ends = sockets(int(sys.argv[1]))
    print("ready")
    for turn in itertools.count():
        for number, end in ends:
            end.sendall(b"%08d%08d" % (turn, number))
        print("round", turn)
        wait(float(sys.argv[2]) if sys.argv[2:] else 0.5)
        for number, end in ends:
            assert end.recv(16, socket.MSG_WAITALL) == b"%08d%08d" % (turn, number)


main()
