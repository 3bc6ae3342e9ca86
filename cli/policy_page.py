"""Serving the status page for the policy runner.

The server is a niced process of its own, so clients use none of the runner's descriptors, threads or time. It
gets each page from `report --html`. The runner writes its settings to the server's stdin, one JSON line for
each reload; when that pipe closes, the server exits.
"""

from __future__ import annotations

import gzip
import html
import ipaddress
import json
import os
import platform
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from cw_snapshot.coordinator.limits import forbid_core_dumps
from cw_snapshot.coordinator.policy.commands import OURS
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import UsageError

_CLIENTS = 64
"""Connections served at once; others wait."""
_SILENCE = 30.0
"""Seconds for which a client may stall."""
_FRESH = 10.0
"""Seconds for which a page is reused, at least."""
_REST = 4
"""A page is also reused for this many times as long as it took to make."""
_LONGEST = 180.0
"""Seconds after which making a page has failed. `report` gives up on the store and the nodes much sooner."""


class PageServer:
    """The runner's handle on the server, which listens at HOST:PORT. Port 0 picks a free one.

    :raises UsageError: the address is invalid or unavailable.
    """

    def __init__(self, address: str, config: Path | None) -> None:
        host, _, port = address.rpartition(":")
        host = host.strip("[]") or "127.0.0.1"
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = socket.create_server((host, int(port)), family=family)
        except (ValueError, OverflowError, OSError) as error:
            raise UsageError(what=f"the page can't be served at {address!r}: {error}") from error
        with listener:
            self.url = f"http://{f'[{host}]' if ':' in host else host}:{listener.getsockname()[1]}/"
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-m", __name__, str(listener.fileno()), host],
                env=os.environ | ({"CW_SNAPSHOT_CONFIG": str(config.absolute())} if config else {}),
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )

    def show(self, settings: Settings) -> None:
        """Use these settings from now on. Never blocks or raises."""
        assert self._process.stdin is not None
        with suppress(OSError):
            os.set_blocking(self._process.stdin.fileno(), False)
            os.write(self._process.stdin.fileno(), json.dumps(settings.to_environment()).encode() + b"\n")

    def close(self) -> None:
        """End the server and whatever it is reading."""
        with self._process, suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)


class _Pages:
    """Makes pages on demand, one at a time, however many clients ask."""

    def __init__(self, settings: str) -> None:
        self._environment = os.environ | json.loads(settings)
        self._lock = threading.Lock()
        self._page: bytes | None = None
        self._until = 0.0
        self.policy = "default-src 'none'"
        """The content security policy. It comes from the page: an upgrade changes its hashes while we run."""

    def get(self) -> bytes | None:
        """The page, gzipped; None if it can't be made."""
        with self._lock:
            if (begun := time.monotonic()) >= self._until:
                self._page = self._make()
                now = time.monotonic()
                self._until = now + max(_FRESH, _REST * (now - begun))
            return self._page

    def _make(self) -> bytes | None:
        try:
            done = subprocess.run(
                [*OURS, "report", "--html", "--output", "-"],
                env=self._environment,
                input=b"",
                capture_output=True,
                timeout=_LONGEST,
            )
            if done.returncode == 0 and (policy := re.search(rb'Policy" content="([^"]+)', done.stdout)):
                self.policy = html.unescape(policy[1].decode())
                return gzip.compress(done.stdout, 3)
            why = done.stderr.decode(errors="replace").strip() or f"exit status {done.returncode}"
        except (OSError, subprocess.TimeoutExpired) as error:
            why = str(error)
        print(f"the page can't be made: {why}", file=sys.stderr)
        return None


class _Handler(BaseHTTPRequestHandler):
    timeout = _SILENCE
    pages: _Pages
    names: set[str]

    def do_GET(self) -> None:
        if not self._is_for_us():
            self._send(HTTPStatus.MISDIRECTED_REQUEST, b"Use an IP address, or the name given to --page.\n")
        elif self.path.partition("?")[0] != "/":
            self._send(HTTPStatus.NOT_FOUND, b"The page is at /.\n")
        elif (page := self.pages.get()) is None:
            self._send(HTTPStatus.SERVICE_UNAVAILABLE, b"The page can't be made; see the runner's log.\n")
        elif "gzip" in self.headers.get("Accept-Encoding", ""):
            self._send(HTTPStatus.OK, page, gzipped=True)
        else:
            self._send(HTTPStatus.OK, gzip.decompress(page))

    def do_HEAD(self) -> None:
        self.do_GET()

    def _is_for_us(self) -> bool:
        """Another site could point its own name at this address and read the page (DNS rebinding)."""
        try:
            name = urlsplit(f"//{self.headers.get('Host', '')}").hostname or ""
            return name in self.names or bool(ipaddress.ip_address(name))
        except ValueError:
            return False

    def _send(self, status: HTTPStatus, body: bytes, *, gzipped: bool = False) -> None:
        self.send_response(status)
        self.send_header(
            "Content-Type", f"text/{'html' if status is HTTPStatus.OK else 'plain'}; charset=utf-8"
        )
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", f"{self.pages.policy}; frame-ancestors 'none'")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        if gzipped:
            self.send_header("Content-Encoding", "gzip")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def version_string(self) -> str:
        return "cw-snapshot"

    def log_message(self, *_: Any) -> None:
        """Clients must not fill the runner's log."""


def _serve(listener: socket.socket) -> None:
    server: Any = None  # the handler never uses it
    while True:
        with suppress(OSError, ValueError):
            connection, peer = listener.accept()
            with connection:
                _Handler(connection, peer, server)


def main(fd: str, host: str) -> None:
    """Serve on an inherited socket until stdin ends."""
    forbid_core_dumps()
    os.nice(10)
    listener = socket.socket(fileno=int(fd))
    _Handler.names = {"localhost", host.lower(), platform.node().lower()}
    for number, line in enumerate(sys.stdin):
        _Handler.pages = _Pages(line)
        if number == 0:
            for _ in range(_CLIENTS):
                threading.Thread(target=_serve, args=[listener], daemon=True).start()
    os.killpg(os.getpid(), signal.SIGKILL)  # with any `report` under way


if __name__ == "__main__":
    main(*sys.argv[1:])
