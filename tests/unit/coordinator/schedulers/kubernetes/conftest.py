"""An API server on loopback that answers from a table."""

from __future__ import annotations

import json
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.lab import certificates


@pytest.fixture
def answers() -> dict[str, Any]:
    """By path: a document, a status, raw bytes, or `...` for an answer that drips for ever."""
    return {}


@pytest.fixture
def api(answers: dict[str, Any], tmp_path: Path) -> Iterator[KubernetesApi]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            known = self.headers["Authorization"] == "Bearer good"
            answer = answers.get(self.path.partition("?")[0], 404) if known else 401
            with suppress(OSError):
                self.send_response(answer if isinstance(answer, int) else 200)
                self.end_headers()
                while answer is ...:
                    self.wfile.write(b" ")
                    time.sleep(0.02)
                self.wfile.write(answer if isinstance(answer, bytes) else json.dumps(answer).encode())

    account = tmp_path / "account"
    certificates.write_certificates("test", {"api": "127.0.0.1"}, account)
    (account / "token").write_text("good\n")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(account / "api.pem", account / "api.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        files = account / "ca.pem", account / "token"
        yield KubernetesApi("127.0.0.1", server.server_port, *files, timedelta(minutes=2))
        server.shutdown()
