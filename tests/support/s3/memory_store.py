"""A bucket in memory, by default behind TLS, which counts its connections. It checks no keys.

python -m tests.support.s3.memory_store FOLDER
    serves until its input ends, and prints the repository's address
"""

from __future__ import annotations

import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

_BUCKET = "/snapshots/"


def server_context(certificate: Path) -> ssl.SSLContext:
    """Write a self-signed certificate for 127.0.0.1, and return a context that serves with it."""
    key = certificate.with_suffix(".key")
    request = "req -x509 -newkey ed25519 -nodes -subj /CN=store -addext subjectAltName=IP:127.0.0.1"
    command = ["openssl", *request.split(), "-keyout", str(key), "-out", str(certificate)]
    subprocess.run(command, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context


class MemoryStore(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, folder: Path, *, tls: bool = True) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        if tls:
            context = server_context(folder / "ca.pem")
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
            self.url = f"s3:/{_BUCKET}x?endpoint=https://127.0.0.1:{self.server_port}&ca={folder / 'ca.pem'}"
        else:
            self.url = f"s3:/{_BUCKET}x?endpoint=http://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.connections: list[object] = []
        self.send_body: Callable[[Request, memoryview], object] = lambda request, body: request.wfile.write(
            body
        )
        """Sends the body of an object; a test may replace it."""

    def handle_error(self, request: object, client_address: object) -> None:
        if not isinstance(sys.exception(), OSError):
            raise


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: MemoryStore

    def setup(self) -> None:
        super().setup()
        self.server.connections.append(self.client_address)

    def log_message(self, *_: object) -> None:
        pass

    @property
    def key(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix(_BUCKET)

    def do_PUT(self) -> None:
        body = self.rfile.read(size := int(self.headers["Content-Length"]))
        if len(body) != size:
            raise ConnectionError
        taken = "If-None-Match" in self.headers and self.key in self.server.objects
        if not taken:
            self.server.objects[self.key] = body
        self.answer(412 if taken else 200, 0)

    def do_DELETE(self) -> None:
        self.server.objects.pop(self.key, None)
        self.answer(204, 0)

    def do_HEAD(self) -> None:
        self.answer(
            200 if self.key in self.server.objects else 404, len(self.server.objects.get(self.key, b""))
        )

    def do_GET(self) -> None:
        if prefix := parse_qs(urlsplit(self.path).query).get("prefix"):
            self.list(prefix[0])
        elif self.key in self.server.objects:
            self.send_object()
        else:
            self.answer(404, 0)

    def send_object(self) -> None:
        whole = memoryview(self.server.objects[self.key])
        first, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")
        part = whole[int(first) : int(last or len(whole)) + 1]
        if "Range" in self.headers:
            self.answer(206, len(part), f"bytes {first}-{int(first) + len(part) - 1}/{len(whole)}")
        else:
            self.answer(200, len(part))
        self.server.send_body(self, part)

    def list(self, prefix: str) -> None:
        entries = "".join(
            f"<Contents><Key>{key}</Key><Size>{len(data)}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key, data in self.server.objects.copy().items()
            if key.startswith(prefix)
        )
        body = f"<ListBucketResult><IsTruncated>false</IsTruncated>{entries}</ListBucketResult>".encode()
        self.answer(200, len(body))
        self.wfile.write(body)

    def answer(self, status: int, length: int, content_range: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(length))
        if content_range:
            self.send_header("Content-Range", content_range)
        self.end_headers()


@contextmanager
def memory_store(folder: Path, *, tls: bool = True) -> Iterator[MemoryStore]:
    with MemoryStore(folder, tls=tls) as store:
        threading.Thread(target=store.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield store
        finally:
            store.shutdown()


if __name__ == "__main__":
    with memory_store(Path(sys.argv[1])) as served:
        print(served.url, flush=True)
        sys.stdin.read()
