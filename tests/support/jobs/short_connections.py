"""A server, and clients that make a new connection for each request.

    short_connections.py serve FOLDER
    short_connections.py call FOLDER HOST RATE
    short_connections.py both FOLDER HOST RATE     as two trees of a job, or as two processes of one

The clients append to FOLDER/calls: `answered N` from time to time, `error ...` for each failure, and once
FOLDER/enough exists and no request is open, `all N`. With no timeout, a lost request keeps that line away.
"""

from __future__ import annotations

import errno
import os
import selectors
import socket
import sys
import time
from pathlib import Path

SIZE = 16
"""Of a request. Its answer is the request, a hundred times."""


def serve(folder: Path) -> None:
    listener = socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True, backlog=1024)
    (folder / "port.new").write_text(str(listener.getsockname()[1]))
    (folder / "port.new").rename(folder / "port")
    waiting = selectors.DefaultSelector()
    waiting.register(listener, selectors.EVENT_READ)
    while True:
        for key, _ in waiting.select():
            if key.fileobj is listener:
                client = listener.accept()[0]
                waiting.register(client, selectors.EVENT_READ, client)
                continue
            waiting.unregister(key.data)
            with key.data as client:
                try:
                    client.sendall(client.recv(SIZE) * 100)
                except OSError as error:
                    print("server:", error, flush=True)


def call(folder: Path, host: str, rate: float) -> None:
    while not (folder / "port").exists():
        time.sleep(0.05)
    address = socket.gethostbyname(host), int((folder / "port").read_text())
    waiting, begun, answered, due = selectors.DefaultSelector(), 0, 0, time.monotonic()

    def say(line: str) -> None:
        with (folder / "calls").open("a") as calls:
            calls.write(f"{line}\n")

    while (going := not (folder / "enough").exists()) or waiting.get_map():
        due = max(due, time.monotonic() - 0.1)  # what a pause has cost is not made up for
        while going and due <= time.monotonic():
            sock, begun, due = socket.socket(), begun + 1, due + 1 / rate
            sock.setblocking(False)
            if (code := sock.connect_ex(address)) not in (0, errno.EINPROGRESS):
                say(f"error {os.strerror(code)}")
            waiting.register(sock, selectors.EVENT_WRITE, (sock, b"%*d" % (SIZE, begun), bytearray()))
        for key, events in waiting.select(max(due - time.monotonic(), 0) if going else 1):
            sock, request, answer = key.data
            try:
                if events & selectors.EVENT_WRITE:
                    sock.send(request)
                    waiting.modify(sock, selectors.EVENT_READ, key.data)
                    continue
                if data := sock.recv(1 << 16):
                    answer += data
                    continue
                if answer != request * 100:
                    say(f"error: {len(answer)} bytes for request {int(request)}")
                elif (answered := answered + 1) % 50 == 0:
                    say(f"answered {answered}")
            except OSError as error:
                say(f"error {error} for request {int(request)} after {len(answer)} bytes")
            waiting.unregister(sock)
            sock.close()
    say(f"all {answered}")
    time.sleep(3600)


if __name__ == "__main__":
    role, where, *more = sys.argv[1:]
    if role == "both":
        is_server = os.environ["RANK"] == "0" if "RANK" in os.environ else os.fork() != 0
        role = "serve" if is_server else "call"
    if role == "serve":
        serve(Path(where))
    else:
        call(Path(where), more[0], float(more[1]))
