"""Two ranks in lockstep, without torch. Rank 1 holds random memory and rewrites the same 1 % in each step.

    RANK=R MASTER_ADDR=A MASTER_PORT=P python ballast.py OUT MIB small|huge

Each rank writes `rank step time` to OUT/losses.RANK.
"""

import itertools
import mmap
import os
import socket
import sys
import time
from pathlib import Path

import numpy as np

RANK = int(os.environ["RANK"])
MASTER = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))


def connect() -> socket.socket:
    if RANK == 0:
        with socket.create_server(("", MASTER[1])) as server:
            return server.accept()[0]
    while True:
        try:
            return socket.create_connection(MASTER)
        except ConnectionRefusedError:
            time.sleep(0.05)


def main() -> None:
    out, mib, pages = Path(sys.argv[1]), int(sys.argv[2]) if RANK else 1, sys.argv[3]
    memory = mmap.mmap(-1, mib << 20, flags=mmap.MAP_PRIVATE)
    memory.madvise(mmap.MADV_HUGEPAGE if pages == "huge" else mmap.MADV_NOHUGEPAGE)
    words, random = np.frombuffer(memory, np.uint64), np.random.SFC64(RANK)
    for part in np.split(words, mib):
        part[:] = random.random_raw(len(part))
    changing = words[: len(words) // 100 : mmap.PAGESIZE // words.itemsize]
    out.mkdir(parents=True, exist_ok=True)
    with connect() as peer, (out / f"losses.{RANK}").open("a", buffering=1) as log:
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for step in itertools.count():
            changing += 1
            peer.sendall(mark := bytes([step % 256]))
            if peer.recv(1) != mark:
                sys.exit(f"step {step}: the other rank is gone or out of step")
            log.write(f"{RANK} {step} {time.time():.6f}\n")
            time.sleep(0.01)


if __name__ == "__main__":
    main()
