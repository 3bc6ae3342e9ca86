"""Processes of a user without rights that answer on control sockets as the net plugin never would."""

import itertools
import json
import os
import signal
import socket
import sys
import time
from contextlib import suppress

ANSWERS = {
    "long": [b" " * (5 << 20), b"{}\n"],
    "deep": [b"[" * 100_000 + b"\n"],
    "list": [b"[]\n"],
    "shape": [b'{"nics": 1}\n'],
    "error": [b'{"error": "no"}\n'],
    "poses": [json.dumps({"pid": 1, "nics": [{"nic": "eth9"}], "communicators": []}).encode() + b"\n"],
    "drips": [*itertools.repeat(b" ", 500), b"{}\n"],
}


def serve(kind: str, name: str) -> None:
    # A datagram socket and a stream socket can have the same name.
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM if kind == "holds" else socket.SOCK_STREAM)
    listener.bind(b"\0\xff" + name.encode() if kind == "bytes" else f"\0cwsnap-net-{name}")
    if kind != "holds":
        listener.listen()
    os.write(1, b"ready\n")
    while kind in ANSWERS:
        with listener.accept()[0] as connection, suppress(OSError):
            connection.recv(100)
            for piece in ANSWERS[kind]:
                connection.sendall(piece)
                time.sleep(0.02)
    signal.pause()


os.setgroups([])
os.setgid(65534)
os.setuid(65534)
for number, wanted in enumerate(sys.argv[3:], 1):
    if not os.fork():
        serve(wanted, f"{sys.argv[1]}{number}")
serve(sys.argv[2], f"{sys.argv[1]}0")
