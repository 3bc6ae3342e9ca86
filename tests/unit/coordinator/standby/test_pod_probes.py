"""`cw-standby --probe` gives the original probe's result, unless the job is excused.

Each test has a root folder of its own, since the excuse is a lock on that.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socket import AF_INET6
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.node.jobs.pod_probes import ProbeOverride
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.native import program
from tests.support.engine import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="chroot needs root")

_REDIRECTS = {"/moved": "/500", "/a/relative": "../500", "/away": "http://other.invalid/", "/loop": "/loop"}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.headers = self.headers
        if self.path == "/hangs":
            self.rfile.read()
            return
        own = {"/own": f"http://{self.headers['Host']}/500"}
        location = (_REDIRECTS | own).get(self.path)
        self.send_response(302 if location else int(self.path.rpartition("/")[2]))
        self.send_header("Location", location or "")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    address_family = AF_INET6


@pytest.fixture(scope="module")
def server():
    with Server(("::1", 0), Handler) as started:
        threading.Thread(target=started.serve_forever, args=(0.01,)).start()
        yield started
        started.shutdown()


@pytest.fixture
def root(tmp_path):
    shutil.copy(program("cw-standby"), tmp_path)
    return tmp_path


def start(root, timeout, *words):
    command = ["/usr/sbin/chroot", root, "/cw-standby", "--probe", *map(str, (timeout, 0, 3, *words))]
    return subprocess.Popen(command, env={"CW_PROBE_IP": "::1"})


def test_http_is_judged_as_the_kubelet_does(root, server):
    for path in ("/200", "204", "/away"):
        assert start(root, 30, "http", server.server_port, path).wait() == 0, path
    for path in ("/400", "/503", "/own", "/moved", "/a/relative", "/loop"):
        assert start(root, 30, "http", server.server_port, path).wait() == 1, path


def test_the_users_headers_replace_the_usual_ones(root, server):
    assert start(root, 30, "http", server.server_port, "/200", "host: a", "X-Key: b c").wait() == 0
    assert [server.headers.get_all(name) for name in ("Host", "X-Key", "Accept")] == [["a"], ["b c"], ["*/*"]]


def test_ports_commands_and_timeouts(root, server):
    assert start(root, 30, "tcp", server.server_port).wait() == 0
    assert start(root, 30, "exec", "/cw-standby", "--version").wait() == 0
    assert start(root, 30, "exec", "/cw-standby", "--wrong").wait() == 2
    assert start(root, 30, "exec", "/missing").wait() == 127
    assert start(root, 0.1, "http", server.server_port, "/hangs").wait() == 1
    assert start(root, 30, "grpc", 1).wait() == 2


def test_a_pause_ends_a_probe_with_success_and_delays_a_new_one(root, server):
    server.headers = None
    hanging = start(root, 60, "http", server.server_port, "/hangs")
    eventually("it asks", lambda: server.headers)
    standby = process_key(hanging.pid, procfs.read_stat(hanging.pid).starttime)  # any process of that root
    excuse = ProbeOverride()
    excuse.begin(SimpleNamespace(standby=standby, labels={RUN_LABEL: "run"}))
    assert hanging.wait(30) == 0

    failing = start(root, 30, "exec", "/missing")
    time.sleep(0.2)
    excuse.end()
    assert failing.wait() == 127
