"""The HTTP server of the status page and the metrics. `policy_page.py` starts it, and feeds it."""

from __future__ import annotations

import gzip
import html
import ipaddress
import json
import os
import platform
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, Metric, MetricsHandler

from cw_snapshot._system.launcher import PIPE, HelperProcess
from cw_snapshot.coordinator.policy.subprocesses import CLI_ARGV
from cw_snapshot.coordinator.protocol.acceptor import Acceptor

CLIENT_TIME = timedelta(seconds=30)
"""The time in which a client must send its request, and then again the time to read the answer."""
_MIN_CACHE_SECONDS = 10.0
"""The minimum time for which a rendered status page is served again instead of being rendered anew, in
seconds.
"""
_CACHE_FACTOR = 4
"""A rendered status page is reused for at least this multiple of the time that it took to render, which
bounds the time spent on rendering.
"""
_RENDER_TIMEOUT = 180.0
"""The timeout for rendering a page, in seconds. `report` gives up on the store and the nodes much sooner."""


class _PageCache:
    """Renders the status page on demand and caches it. One rendering runs at a time, however many clients
    ask.
    """

    def __init__(self, settings: str) -> None:
        """:param settings: the runner's JSON line of CW_SNAPSHOT_* variables; "" until the first has come."""
        self.settings = settings
        self._lock = threading.Lock()
        self._page: bytes | None = None
        self._valid_until = 0.0
        self.security_policy = "default-src 'none'"
        """The value of the Content-Security-Policy header. It is taken from the rendered page, because an
        upgrade of cw-snapshot changes the hashes of its script and style while this server runs.
        """

    def get(self) -> bytes | None:
        """Return the gzipped page, or None if it can't be rendered."""
        with self._lock:
            started_at = time.monotonic()
            if started_at >= self._valid_until:
                self._page = self._make()
                now = time.monotonic()
                self._valid_until = now + max(_MIN_CACHE_SECONDS, _CACHE_FACTOR * (now - started_at))
            return self._page

    def _make(self) -> bytes | None:
        try:
            command = [*CLI_ARGV, "status-page", "--output", "-"]
            environment = os.environ | json.loads(self.settings)
            report = HelperProcess("report", command, stdio=(PIPE, PIPE, PIPE), env=environment)
            completed = report.finish(seconds=_RENDER_TIMEOUT)
            security_policy = re.search(rb'Policy" content="([^"]+)', completed.stdout)
            if completed.returncode == 0 and security_policy:
                self.security_policy = html.unescape(security_policy[1].decode())
                return gzip.compress(completed.stdout, 3)
            why = completed.stderr.decode(errors="replace").strip() or f"exit status {completed.returncode}"
        except (OSError, subprocess.TimeoutExpired) as error:
            why = str(error)
        print(f"the page can't be made: {why}", file=sys.stderr)
        return None


class _HttpHandler(BaseHTTPRequestHandler):
    """The base of the HTTP handlers for the page and for the metrics."""

    acceptor: Acceptor

    @classmethod
    def start(cls, fd: int) -> None:
        """Answer HTTP requests in the background, on a listening socket that this process has inherited."""
        unused: Any = None

        def answer(connection: socket.socket) -> None:
            with suppress(ValueError):
                # A handler of http.server answers its request in its constructor.
                cls(connection, unused, unused)

        cls.acceptor = Acceptor(socket.socket(fileno=fd), answer, CLIENT_TIME)
        cls.acceptor.start()

    def version_string(self) -> str:
        return "cw-snapshot"

    def log_message(self, *_: Any) -> None:
        """Log nothing, so that clients can't fill the runner's log."""


class _MetricsCollector:
    """A Prometheus collector for the runner's newest metrics. It decodes them only when a client asks."""

    def __init__(self) -> None:
        self.line = "[]"

    def collect(self) -> Iterable[Metric]:
        for name, documentation, kind, samples in json.loads(self.line):
            family = Metric(name, documentation, kind)
            for sample in samples:
                family.add_sample(*sample)
            yield family


class _MetricsHttpHandler(_HttpHandler, MetricsHandler):
    registry = CollectorRegistry()


class _PageHttpHandler(_HttpHandler):
    pages = _PageCache(settings="")
    """`serve` replaces this cache whenever the runner sends other settings."""
    names: set[str]
    """The host names by which clients may ask for the page. `serve` sets them."""

    def do_GET(self) -> None:
        if not self._is_for_us():
            self._send(HTTPStatus.MISDIRECTED_REQUEST, b"Use an IP address, or the name given to --page.\n")
            return
        if self.path.partition("?")[0] != "/":
            self._send(HTTPStatus.NOT_FOUND, b"The page is at /.\n")
            return

        page = self._page()
        if page is None:
            self._send(HTTPStatus.SERVICE_UNAVAILABLE, b"The page can't be made; see the runner's log.\n")
        elif "gzip" in self.headers.get("Accept-Encoding", ""):
            self._send(HTTPStatus.OK, page, gzipped=True)
        else:
            self._send(HTTPStatus.OK, gzip.decompress(page))

    def do_HEAD(self) -> None:
        self.do_GET()

    def _page(self) -> bytes | None:
        with self.acceptor.deadline_suspended(self.connection):
            return self.pages.get()

    def _is_for_us(self) -> bool:
        """Return whether the Host header is an IP address or one of our names. Otherwise another site could
        point its own name at this address and read the page (DNS rebinding).
        """
        try:
            name = urlsplit(f"//{self.headers.get('Host', '')}").hostname or ""
            if name not in self.names:
                ipaddress.ip_address(name)  # raises ValueError for anything else
        except ValueError:
            return False
        return True

    def _send(self, status: HTTPStatus, body: bytes, *, gzipped: bool = False) -> None:
        self.send_response(status)
        self.send_header(
            "Content-Type", f"text/{'html' if status is HTTPStatus.OK else 'plain'}; charset=utf-8"
        )
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", f"{self.pages.security_policy}; frame-ancestors 'none'")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        if gzipped:
            self.send_header("Content-Encoding", "gzip")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


def serve(lines: Iterable[str], page_fd: int, host: str, metrics_fd: int) -> None:
    """Serve in the background, and follow the runner's `lines` to their end. A descriptor of -1 is none."""
    _PageHttpHandler.names = {"localhost", host.lower(), platform.node().lower()}
    collector = _MetricsCollector()
    _MetricsHttpHandler.registry.register(collector)
    if metrics_fd >= 0:
        _MetricsHttpHandler.start(metrics_fd)
    for line in lines:
        # A JSON list is metrics, and an object is settings.
        if line.startswith("["):
            collector.line = line
        elif line != _PageHttpHandler.pages.settings:
            are_first_settings = not _PageHttpHandler.pages.settings
            _PageHttpHandler.pages = _PageCache(line)
            if are_first_settings and page_fd >= 0:  # no page can be rendered without settings
                _PageHttpHandler.start(page_fd)
