"""The soak's job, once on each node: `python ranks.py FOLDER`. It ends when FOLDER/end exists.

The ranks make steps together. A rank's value hashes what all have sent in this step, and a page of its
memory. So a byte that is lost, doubled or old changes all later values. Each rank also has an idle connection
to rank 0, as to torch's store. A rank fails if any connection closes.

Whatever its peers do, a rank sends its step and value to the socket FOLDER/heartbeats ten times a second.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import threading
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

SIZE = 32
PAGE = 4096
PAGES = 256
STEP_SECONDS = 0.25
BEAT_SECONDS = 0.1


class RankState:
    """What a rank computes. The test computes it too, without a network."""

    def __init__(self, rank: int) -> None:
        self.value = bytes([rank]) * SIZE
        self._memory = bytearray(PAGES * PAGE)

    def advance(self, all_values: bytes) -> None:
        start = self.value[0] % PAGES * PAGE
        self.value = sha256(self.value + all_values + self._memory[start : start + PAGE]).digest()
        self._memory[start : start + PAGE] = self.value * (PAGE // SIZE)


class Rank:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._rank = int(os.environ["NODE_RANK"])
        self._state = RankState(self._rank)
        self._progress = f"0 {self._state.value.hex()}"

    def beat(self, condition: str) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link, suppress(OSError):
            link.sendto(f"{self._rank} {self._progress} {condition}".encode(), f"{self._folder}/heartbeats")

    def keep_beating(self) -> None:
        while True:
            self.beat("runs")
            time.sleep(BEAT_SECONDS)

    def train(self, busy: list[socket.socket], idle: list[socket.socket]) -> None:
        step = 0
        last = False
        while not last:
            if self._rank:
                busy[0].sendall(self._state.value)
                message = read(busy[0], SIZE * int(os.environ["NNODES"]) + 1)
            else:
                message = self._state.value + b"".join(read(link, SIZE) for link in busy)
                message += bytes([(self._folder / "end").exists()])
                for link in busy:
                    link.sendall(message)
            self._state.advance(message[:-1])
            step += 1
            self._progress = f"{step} {self._state.value.hex()}"
            os.write(1, b"step %d\n" % step)
            last = bool(message[-1])
            if not last and select.select(idle, [], [], 0 if self._rank else STEP_SECONDS)[0]:
                raise ConnectionError("a peer has closed its idle connection")

    def connect(self) -> list[socket.socket]:
        """Return the busy connections, then the idle ones. Rank 0 has them in the order of the ranks."""
        port = int(os.environ["MASTER_PORT"])
        if self._rank:
            return [dial((os.environ["MASTER_ADDR"], port), bytes([kind, self._rank])) for kind in (0, 1)]
        with socket.create_server(("", port)) as listener:
            links = [listener.accept()[0] for _ in range(2 * (int(os.environ["NNODES"]) - 1))]
        return sorted(links, key=lambda link: read(link, 2))


def dial(address: tuple[str, int], greeting: bytes) -> socket.socket:
    while True:
        with suppress(ConnectionRefusedError):  # rank 0 is not that far
            link = socket.create_connection(address)
            link.sendall(greeting)
            return link
        time.sleep(BEAT_SECONDS)


def read(link: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = link.recv(size - len(data))
        if not more:
            raise ConnectionError("a peer has closed its connection")
        data += more
    return data


def main() -> None:
    rank = Rank(Path(sys.argv[1]))
    threading.Thread(target=rank.keep_beating, daemon=True).start()
    links = rank.connect()
    try:
        rank.train(busy=links[: len(links) // 2], idle=links[len(links) // 2 :])
    except OSError:
        rank.beat("failed")
        raise
    rank.beat("finished")


if __name__ == "__main__":
    main()
