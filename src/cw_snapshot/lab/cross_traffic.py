"""A program that fills a link's queue in bursts: cross_traffic.py INTERFACE SECONDS. It prints a line when it
begins.

A lab can't count on the kernel having netem, which delays packets. So `QDISC` slows the link down, and this
program sends filler frames, behind which the real traffic must wait.
"""

from __future__ import annotations

import random
import socket
import sys
import time
from contextlib import suppress

QDISC = "tbf rate 50mbit burst 1600 limit 1000000"
_FRAME = bytes.fromhex("020000000001" * 2 + "88b5").ljust(1250, b"\0")
"""A filler frame: two made-up MAC addresses, the EtherType for local experiments, and zeros."""
_FRAME_SECONDS = len(_FRAME) * 8 / 50e6


def main(interface: str, seconds: float) -> None:
    """Keep a queue for a third of the time. The pauses are random, or probes might always miss it."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
        link.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        link.bind((interface, 0))
        print(flush=True)
        while True:
            with suppress(OSError):  # the link is down
                for _ in range(1 + round(seconds / _FRAME_SECONDS)):  # the first need not wait
                    link.send(_FRAME)
            time.sleep(seconds * random.uniform(1, 5))  # noqa: S311


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
