"""Two ranks that depend on each other as those of exchange.py do, but over a new connection to MASTER_ADDR in
every step. Once the first has succeeded, a connection that is refused ends the job.

With --marks, each rank also counts ten times a second, whatever its peer does, and leaves a symbolic link
for each number. A restore takes the count back; only a second copy of the rank can make it jump ahead.

    RANK=R MASTER_ADDR=A MASTER_PORT=P python redial.py --out FOLDER (--steps N | --until FILE --marks FOLDER)
"""

from __future__ import annotations

import argparse
import os
import socket
import threading
import time
from contextlib import suppress
from hashlib import sha256
from itertools import count
from pathlib import Path

RANK = int(os.environ["RANK"])
MASTER = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
SIZE, PAGE, PAGES = 32, 4096, 256
PACE = 0.1


def leave_marks(folder: Path) -> None:
    for number in count():
        with suppress(FileExistsError):  # the snapshot was taken after the name was chosen
            (folder / f"{RANK}.{number}.{os.urandom(8).hex()}").symlink_to("mark")
        time.sleep(PACE)


def dial(first: bool) -> socket.socket:
    while first:
        with suppress(ConnectionRefusedError):
            return socket.create_connection(MASTER)
        time.sleep(PACE)
    return socket.create_connection(MASTER)


def read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := connection.recv(size - len(data))):
            raise SystemExit(f"rank {RANK}: the other has ended")
        data += more
    return data


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int)
    parser.add_argument("--until", type=Path)
    parser.add_argument("--marks", type=Path)
    args = parser.parse_args()
    if args.marks:
        threading.Thread(target=leave_marks, args=(args.marks,), daemon=True).start()
    listener = None if RANK else socket.create_server(("", MASTER[1]))
    memory, value, step, last = bytearray(PAGES * PAGE), bytes([RANK]) * SIZE, 0, False
    args.out.mkdir(exist_ok=True)
    with (args.out / f"losses.{RANK}").open("a", buffering=1) as out:
        while not last:
            step += 1
            with listener.accept()[0] if listener else dial(step == 1) as connection:
                if listener:
                    other, last = (
                        read(connection, SIZE),
                        step == args.steps or bool(args.until and args.until.exists()),
                    )
                    connection.sendall(value + bytes([last]))
                else:
                    connection.sendall(value)
                    other, last = read(connection, SIZE), bool(read(connection, 1)[0])
            at = int.from_bytes(value[:4]) % PAGES * PAGE
            value = sha256(value + other + memory[at : at + PAGE]).digest()
            memory[at : at + PAGE] = value * (PAGE // SIZE)
            out.write(f"{RANK} {step} {value.hex()}\n")
            if args.until:
                os.write(1, b"step %d\n" % step)
                time.sleep(0 if listener else PACE)
        out.write(f"{RANK} final {sha256(memory).hexdigest()}\n")


if __name__ == "__main__":
    main()
