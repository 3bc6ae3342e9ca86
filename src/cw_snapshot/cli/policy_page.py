"""Serving the status page and the metrics for the policy runner.

The server is a niced process of its own, so clients use none of the runner's descriptors, threads or time. It
gets each page from `report --html`. The runner writes JSON lines to the server's stdin: an object with its
settings for each reload, and a list of metrics for each poll. When that pipe closes, the server exits.

This file has both sides. `PageServer` runs in the policy runner. Everything after it runs in the server's
process, which starts at `main`.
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
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, Metric, MetricsHandler

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperMode, HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.logs.setup import log_variables, set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.policy.subprocesses import CLI_ARGV
from cw_snapshot.coordinator.protocol.acceptor import Acceptor
from cw_snapshot.errors import UsageError

CLIENT_TIME = timedelta(seconds=30)
"""The time in which a client must send its request, and then again the time to read the answer."""
_RESTART_SECONDS = 1.0
"""Seconds before a server that has died is started again."""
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


def _listen(what: str, address: str) -> tuple[socket.socket, str]:
    """Listen at HOST:PORT for `what`, the page or the metrics. Return the socket and the host."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]") or "127.0.0.1"
    try:
        families = {family for family, *_ in socket.getaddrinfo(host, None)}
        family = socket.AF_INET if socket.AF_INET in families else socket.AF_INET6
        dual_stack = host == "::" and what == "metrics"  # Prometheus may come by IPv4
        listener = socket.create_server(
            (host, int(port)), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=dual_stack
        )
        return listener, host
    except (ValueError, OverflowError, OSError) as error:
        raise UsageError(what=f"{what} can't be served at {address!r}: {error}") from error


class PageServer:
    """Starts the process that serves the status page and the Prometheus metrics over HTTP, and sends it the
    policy runner's settings and metrics.

    The listening address of each of the two is HOST:PORT, or None to not serve it; port 0 picks a free one.

    :raises UsageError: an address is invalid or unavailable.
    """

    def __init__(self, page: str | None, metrics: str | None, config: Path | None) -> None:
        self._metrics: socket.socket | None = None
        if metrics is not None:
            self._metrics, _ = _listen("metrics", metrics)
        self._page: socket.socket | None = None
        self._host = ""
        if page is not None:
            self._page, self._host = _listen("the page", page)
        self._environment = os.environ | ({"CW_SNAPSHOT_CONFIG": str(config.absolute())} if config else {})
        self._newest_lines: dict[str, str] = {}
        """The newest JSON line of settings and of metrics, which a restarted server gets again."""
        self._changed = threading.Event()
        self._lock = threading.Lock()
        self._closed = False
        self._process = self._start()
        threading.Thread(target=self._feed, name="server", daemon=True).start()

    def addresses(self) -> Iterable[str]:
        """Yield a log line for each address that the server listens on."""
        if self._metrics:
            yield f"metrics at port {self._metrics.getsockname()[1]}"
        if self._page:
            host = f"[{self._host}]" if ":" in self._host else self._host
            yield f"page at http://{host}:{self._page.getsockname()[1]}/"

    def show(self, settings: Settings) -> None:
        """Send the policy runner's settings, such as its state directory and repository, to the HTTP server,
        which renders the status page with them from now on. Never blocks or raises.
        """
        self._newest_lines["settings"] = json.dumps(settings.to_environment())
        self._changed.set()

    def publish(self, families: Iterable[Metric]) -> None:
        """Send the policy runner's newest Prometheus metrics to the HTTP server, which serves them from now
        on. Never blocks.
        """
        if self._metrics:
            rows = [(family.name, family.documentation, family.type, family.samples) for family in families]
            self._newest_lines["metrics"] = json.dumps(rows)
        self._changed.set()  # a write also finds out whether the server lives

    def close(self) -> None:
        """Kill the server, with any command that is rendering a page for it."""
        with self._lock:
            self._closed = True
            self._kill()
        self._changed.set()
        for listener in filter(None, (self._page, self._metrics)):
            listener.close()

    def _start(self) -> HelperProcess:
        page_fd = self._page.fileno() if self._page else -1
        metrics_fd = self._metrics.fileno() if self._metrics else -1
        return HelperProcess(
            "status page server",
            python_module(__name__, page_fd, self._host, metrics_fd),
            HelperMode.SESSION,
            stdio=(PIPE, INHERIT, INHERIT),
            fds={page_fd, metrics_fd} - {-1},
            env=self._environment | log_variables(),
        )

    def _kill(self) -> None:
        if self._process.returncode is None:
            self._process.end_group()

    def _feed(self) -> None:
        """Write the newest settings and metrics to the server, and restart it if it dies. This runs in a
        thread, because a server that does not read must not block the runner.
        """
        while not self._closed:
            with suppress(OSError, ValueError):
                self._write_each_change()
            # The pipe has broken because the server has died, or `close` was called.
            time.sleep(_RESTART_SECONDS)
            with self._lock, suppress(OSError):
                self._kill()
                if not self._closed:
                    print("the server of the page and the metrics has died; restarting it", file=sys.stderr)
                    self._process = self._start()

    def _write_each_change(self) -> None:
        with self._process.stdin as pipe:
            while not self._closed:
                self._changed.clear()
                lines = list(self._newest_lines.values())  # a copy, since the runner's thread adds to it
                pipe.write("".join(f"{line}\n" for line in lines).encode())
                pipe.flush()
                self._changed.wait()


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
        self.policy = "default-src 'none'"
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
            command = [*CLI_ARGV, "report", "--html", "--output", "-"]
            environment = os.environ | json.loads(self.settings)
            report = HelperProcess("report", command, stdio=(PIPE, PIPE, PIPE), env=environment)
            completed = report.finish(seconds=_RENDER_TIMEOUT)
            security_policy = re.search(rb'Policy" content="([^"]+)', completed.stdout)
            if completed.returncode == 0 and security_policy:
                self.policy = html.unescape(security_policy[1].decode())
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
    def serve(cls, fd: int) -> None:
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
    """`main` replaces this cache whenever the runner sends other settings."""
    names: set[str]
    """The host names by which clients may ask for the page. `main` sets them."""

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
        self.send_header("Content-Security-Policy", f"{self.pages.policy}; frame-ancestors 'none'")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Cache-Control", "no-store")
        if gzipped:
            self.send_header("Content-Encoding", "gzip")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


def main(page: str, host: str, metrics: str = "-1") -> None:
    """Serve the status page and the metrics over HTTP until stdin ends. `page` and `metrics` are the
    descriptors of inherited listening sockets; -1 stands for none.
    """
    forbid_core_dumps()
    set_up_logging("page-server")
    os.nice(10)
    _PageHttpHandler.names = {"localhost", host.lower(), platform.node().lower()}
    collector = _MetricsCollector()
    _MetricsHttpHandler.registry.register(collector)
    if metrics != "-1":
        _MetricsHttpHandler.serve(int(metrics))
    for line in sys.stdin:
        # A JSON list is metrics, and an object is settings.
        if line.startswith("["):
            collector.line = line
        elif line != _PageHttpHandler.pages.settings:
            are_first_settings = not _PageHttpHandler.pages.settings
            _PageHttpHandler.pages = _PageCache(line)
            if are_first_settings and page != "-1":  # no page can be rendered without settings
                _PageHttpHandler.serve(int(page))
    os.killpg(os.getpid(), signal.SIGKILL)  # this also kills a running `report`


if __name__ == "__main__":
    main(*sys.argv[1:])
