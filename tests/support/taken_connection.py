"""Making criu itself fail in a restore: the plan does not look for a connection with the job's ends."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager

_ADDRESS = "127.83.0.1"
"""On 127.0.0.1, a test that runs beside this one may get the job's ports while the job is down."""
CONNECT = f"""
import socket, struct
with socket.create_server(('{_ADDRESS}', 0)) as server:
    near = socket.create_connection(server.getsockname(), source_address=('{_ADDRESS}', 0))
    ends = near, server.accept()[0]
for end in ends: end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('ii', 1, 0))
print(*(end.getsockname()[1] for end in ends), flush=True)
"""
"""For the job; it prints the ports."""


@contextmanager
def taken_by_stranger(ports: str) -> Iterator[None]:
    near, far = ((_ADDRESS, int(port)) for port in ports.split())
    with socket.create_server(far) as server:
        ends = socket.create_connection(far, source_address=near), server.accept()[0]
    try:
        yield
    finally:
        for end in ends:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            end.close()
