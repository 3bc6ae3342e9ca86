"""A way to an S3 server on which things go wrong."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

_LONGEST = 60.0
"""Seconds until a connection that nobody ends is given up."""


class Fault:
    """What happens to one request. This one: nothing."""

    hangs_up = False
    """After the piece that `after` returned last."""

    def before(self, request: bytes) -> bytes | None:
        """An answer instead of the server's, given the head of the request."""
        return None

    def passed(self, request: bytes) -> bytes:
        """The head of the request that the server gets to see."""
        return request

    def after(self, answer: bytes) -> bytes | None:
        """A piece of the server's answer on its way back; None closes the connection."""
        return answer


class Status(Fault):
    """The server says that it can't."""

    def __init__(self, status: int, code: str, region: str = "") -> None:
        body = f"<Error><Code>{code}</Code><Message>as ordered</Message></Error>".encode()
        head = f"HTTP/1.1 {status} Bad\r\nContent-Type: application/xml\r\nContent-Length: {len(body)}\r\n"
        head += f"x-amz-bucket-region: {region}\r\n" if region else ""
        self._answer = f"{head}Connection: close\r\n\r\n".encode() + body

    def before(self, request: bytes) -> bytes | None:
        return self._answer


class Close(Fault):
    """The connection breaks before the request arrives."""

    def before(self, request: bytes) -> bytes | None:
        return b""


class Swallow(Fault):
    """The request is done, but its answer is lost."""

    def after(self, answer: bytes) -> bytes | None:
        return answer if answer.startswith(b"HTTP/1.1 100") else None


class Cut(Fault):
    """The answer breaks off after some bytes."""

    def __init__(self, after: int) -> None:
        self._after = after

    def before(self, request: bytes) -> bytes | None:
        self._left = self._after  # anew for each request
        return None

    def after(self, answer: bytes) -> bytes | None:
        part = answer[: self._left]
        self._left -= len(part)
        self.hangs_up = not self._left
        return part or None


class Without(Fault):
    """The server does not know some header."""

    def __init__(self, header: bytes) -> None:
        self._header = header

    def passed(self, request: bytes) -> bytes:
        lines = request.split(b"\r\n")
        return b"\r\n".join(x for x in lines if not x.lower().startswith(self._header + b":"))


class Slow(Fault):
    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def after(self, answer: bytes) -> bytes | None:
        time.sleep(self._seconds)
        return answer


class Proxy:
    """Carries connections to a server. Each request meets the next fault of the list, if it is meant."""

    def __init__(self, port: int, address: str = "127.0.0.1") -> None:
        self._to, self._address = port, address
        self._listener = socket.create_server((address, 0))
        self.port: int = self._listener.getsockname()[1]
        self.requests: list[str] = []
        """The first lines of all requests."""
        self._faults: list[Fault] = []
        self._meant: Callable[[bytes], bool] = lambda _: True
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def endpoint(self) -> str:
        return f"http://{self._address}:{self.port}"

    def inject(self, *faults: Fault, into: Callable[[bytes], bool] = lambda _: True) -> None:
        """The next requests that are meant meet these faults, one each. `into` gets a request's head."""
        self._meant, self._faults = into, list(faults)

    @property
    def left(self) -> int:
        """Faults that nobody met."""
        return len(self._faults)

    def close(self) -> None:
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._carry, args=(client,), daemon=True).start()

    def _carry(self, client: socket.socket) -> None:
        """One connection: a request at a time, so that it is known which answer belongs to which."""
        with (
            client,
            suppress(OSError),
            socket.create_connection(("127.0.0.1", self._to)) as server,
            _hung_up(client, server),
        ):
            client.settimeout(_LONGEST)
            head = _head(client)
            if not head:
                return
            self.requests.append(head.split(b"\r\n")[0].decode())
            fault = self._faults.pop(0) if self._faults and self._meant(head) else Fault()
            if (answer := fault.before(head)) is not None:
                client.sendall(answer)
                client.shutdown(socket.SHUT_WR)
                while client.recv(1 << 16):  # closing with bytes unread would take the answer back
                    pass
                return
            server.settimeout(_LONGEST)
            # One request for each connection: clients reconnect.
            server.sendall(fault.passed(head).replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
            upstream = threading.Thread(target=_pump, args=(client, server), daemon=True)
            upstream.start()
            while piece := server.recv(1 << 16):
                if (passed := fault.after(piece)) is None:
                    return
                client.sendall(passed)
                if fault.hangs_up:
                    return


@contextmanager
def _hung_up(*connections: socket.socket) -> Iterator[None]:
    """In the end, though another thread may still read: closing alone would not send anything then."""
    try:
        yield
    finally:
        for connection in connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


def _head(client: socket.socket) -> bytes:
    head = b""
    while b"\r\n\r\n" not in head:
        piece = client.recv(1 << 16)
        if not piece:
            return b""
        head += piece
    return head


def _pump(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while piece := source.recv(1 << 16):
            sink.sendall(piece)


@contextmanager
def proxy_to(port: int) -> Iterator[Proxy]:
    proxy = Proxy(port)
    try:
        yield proxy
    finally:
        proxy.close()
