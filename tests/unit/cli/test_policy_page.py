"""The process that serves the metrics. The page is in tests/root/test_status_page.py."""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from cw_snapshot.cli.policy_page import PageServer
from cw_snapshot.coordinator.policy.jobs.state import PolicyJobState
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.protocol.acceptor import MAX_CLIENTS
from tests.support.engine import eventually


def scrape(port: int, **headers: str) -> str:
    with closing(HTTPConnection("127.0.0.1", port, timeout=25)) as connection:
        connection.request("GET", "/metrics", headers=headers)
        return connection.getresponse().read().decode()


def test_metrics_are_served_despite_silent_clients_and_a_killed_server(tmp_path: Path) -> None:
    with closing(PageServer(None, ":0", None)) as server, ExitStack() as silent:
        port = int(next(iter(server.addresses())).split()[-1])
        metrics = PolicyMetrics(tmp_path / "x.prom")
        metrics.publish = server.publish
        metrics.update({"a": PolicyJobState()}, {"a"})
        eventually("it serves them", lambda: scrape(port) == (tmp_path / "x.prom").read_text())
        for _ in range(MAX_CLIENTS + 20):
            silent.enter_context(socket.create_connection(("127.0.0.1", port))).send(b"G")
        assert scrape(port, Accept="application/openmetrics-text; version=1.0.0").endswith("# EOF\n")
        server._process.kill()
        server._process.wait()
        metrics.update({"b": PolicyJobState()}, {"b"})
        eventually("a new one serves", lambda: 'job_id="b"' in scrape(port))
