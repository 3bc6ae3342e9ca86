"""Serving the status page and the metrics for the policy runner.

The server is a niced process of its own, so clients use none of the runner's descriptors, threads or time. It
gets each page from `status-page`. The runner writes JSON lines to the server's stdin: an object with its
settings for each reload, and a list of metrics for each poll. When that pipe closes, the server exits.

`PageServer` runs in the policy runner. The server's process starts at `main`, and runs `policy_http.py`.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from prometheus_client import Metric

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperMode, HelperProcess, python_module
from cw_snapshot.cli.policy_http import serve
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.logs.setup import log_variables, set_up_logging
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.errors import UsageError

_RESTART_SECONDS = 1.0
"""Seconds before a server that has died is started again."""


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


def main(page: str, host: str, metrics: str = "-1") -> None:
    """Serve the status page and the metrics over HTTP until stdin ends. `page` and `metrics` are the
    descriptors of inherited listening sockets; -1 stands for none.
    """
    forbid_core_dumps()
    set_up_logging("page-server")
    os.nice(10)
    serve(sys.stdin, int(page), host, int(metrics))
    os.killpg(os.getpid(), signal.SIGKILL)  # this also kills a running `report`


if __name__ == "__main__":
    main(*sys.argv[1:])
