"""A training as far as a snapshot is concerned, without torch, which needs seconds of a processor to start.

Its ranks make steps together, as those of examples/train_ddp.py do, and write the same lines: `rank step
value`, with a `final` one in the end. A value hashes what all ranks have sent over TCP in this step, what a
child has said over a pipe, and a page of memory, which the step then writes anew in a thread. So a byte that
is lost, doubled or old, of any of them, makes all later values others.

    RANK=R WORLD_SIZE=N MASTER_ADDR=A MASTER_PORT=P \\
        python exchange.py --out FOLDER --steps N [--slow-while FILE]
"""

from __future__ import annotations

import argparse
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path

RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
MASTER = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
SIZE = 32
PAGE = 4096
PAGES = 2048


def inputs(pipe: Connection) -> None:
    """What the child does: it counts by itself, so that nothing said twice or never stays unnoticed."""
    value = bytes(RANK)
    while pipe.recv_bytes():
        value = sha256(value).digest()
        pipe.send_bytes(value)


def others() -> list[socket.socket]:
    """Of rank 0 the connections of all others, in their order; of each other the one to rank 0."""
    if RANK:
        while True:
            try:
                connection = socket.create_connection(MASTER)
            except ConnectionRefusedError:  # rank 0 is not that far
                time.sleep(0.05)
                continue
            connection.sendall(RANK.to_bytes(SIZE))
            return [connection]
    with socket.create_server(("", MASTER[1])) as server:
        found = [server.accept()[0] for _ in range(WORLD - 1)]
    return [connection for _, connection in sorted((read(c, SIZE), c) for c in found)]


def read(connection: socket.socket, size: int) -> bytes:
    data = connection.recv(size, socket.MSG_WAITALL)
    if len(data) < size:
        raise SystemExit(f"rank {RANK}: another has ended")
    return data


def exchange(connections: list[socket.socket], value: bytes) -> bytes:
    """The values of all ranks."""
    if RANK:
        connections[0].sendall(value)
        return read(connections[0], SIZE * WORLD)
    every = value + b"".join([read(c, SIZE) for c in connections])
    for connection in connections:
        connection.sendall(every)
    return every


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--slow-while", type=Path, help="as in examples/train_ddp.py")
    parser.add_argument("--print-steps", action="store_true")
    args = parser.parse_args()
    pipe, childs = get_context("fork").Pipe()
    get_context("fork").Process(target=inputs, args=(childs,), daemon=True).start()
    connections = others()
    memory = bytearray(sha256(bytes(RANK)).digest() * (PAGES * PAGE // SIZE))
    value = bytes(SIZE)
    args.out.mkdir(parents=True, exist_ok=True)
    with (args.out / f"losses.{RANK}").open("a", buffering=1) as out, ThreadPoolExecutor(1) as thread:
        for step in range(1, args.steps + 1):
            pipe.send_bytes(b"next")
            at = int.from_bytes(value[:4]) % PAGES * PAGE
            page = slice(at, at + PAGE)
            value = sha256(exchange(connections, value) + pipe.recv_bytes() + memory[page]).digest()
            thread.submit(memory.__setitem__, page, value * (PAGE // SIZE)).result()
            out.write(f"{RANK} {step} {value.hex()}\n")
            if args.print_steps:
                os.write(1, b"step %d\n" % step)
            if args.slow_while and args.slow_while.exists():
                time.sleep(0.2 if 2 * step < args.steps else 1.0)
                while step == args.steps - 1 and args.slow_while.exists():
                    time.sleep(0.2)
        out.write(f"{RANK} final {sha256(memory).hexdigest()}\n")


if __name__ == "__main__":
    main()
