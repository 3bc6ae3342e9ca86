"""The status page from a real runner, and with sources that can't be read."""

from __future__ import annotations

import re
import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from tests.support.browser import chromium
from tests.support.engine import COMMAND, eventually

pytestmark = pytest.mark.root

POLICY = """version: 1
store: {url: %s}
defaults: {schedule: {every: 1d, start_after: 0}, max_pause: 60s}
policies:
  - {name: hooked, selector: {job_id: hooked}, hooks: {before: ["echo hunter2; false"]}}
  - {name: all, selector: {job_id: "*"}}
"""


def ask(port, method="GET", path="/", **headers):
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, f"{answer.headers}{answer.read().decode()}"


def is_closed(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) != 0


@pytest.mark.slow
def test_the_runner_serves_it(engine):
    file, log = engine.folder / "policy.yaml", engine.folder / "told"
    file.write_text(POLICY % engine.environment.pop("CW_SNAPSHOT_REPOSITORY"))
    engine.counter("hooked")
    with log.open("wb") as told:
        words = [COMMAND, "policy", "run", file, "--metrics", ":0", "--page", ":0"]
        runner = engine.other_process(words, env=engine.environment, stderr=told)
    found = eventually("it serves", lambda: re.search(r"port (\d+)\n.*page at (\S+:(\d+)/)", log.read_text()))
    metrics, url, port = int(found[1]), found[2], int(found[3])
    with ExitStack() as stalled:
        for _ in range(80):
            stalled.enter_context(socket.create_connection(("127.0.0.1", port))).sendall(b"GET")
        engine.counter()
        eventually("a take despite stalled clients", lambda: "took " in log.read_text())
    with chromium(engine.folder / "profile") as browser:
        browser.open(url)
        assert browser.each(".risk .name b") == ["hooked"]
        assert browser.each(".safe .name b") == ["counter"]
        browser.assert_quiet()
    _, text = ask(port)
    assert "Content-Security-Policy: default-src 'none'; style-src 'sha256-" in text
    assert "a hook failed" in text and "hunter2" not in text
    assert ask(port, "POST")[0] == 501
    assert ask(port, path="/policy.yaml")[0] == 404
    assert ask(port, Host="other.invalid")[0] == 421
    assert "<html" not in ask(metrics)[1]
    assert "Traceback" not in log.read_text()
    runner.kill()
    eventually("the server ends with its runner", lambda: is_closed(port))


def test_it_names_what_it_could_not_read(engine, request):
    engine.counter()
    for name, text in {
        "jobs/torn/job": "{",
        "operations/odd/operation": "[1]",
        "policy/jobs/counter": "7",
    }.items():
        path = engine.state / f"{name}.json"
        path.parent.mkdir(parents=True)
        path.write_text(text)
        request.addfinalizer(path.unlink)  # the engine reads the records to clean up
    engine.environment |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "hunter2-key")
    engine.environment["AWS_EC2_METADATA_DISABLED"] = "true"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = f"s3://bucket/x?endpoint=http://127.0.0.1:{silent.getsockname()[1]}"
        report = engine.ok("status-page", "--json", "--repo", store, "--timeout", "1s").json
    assert report["at_risk"] == ["counter", "torn"]
    text = (engine.folder / "cw-snapshot-report.html").read_text()
    for what in ("repository: no complete answer", "job torn:", "operation odd:", "history of counter:"):
        assert what in text


@pytest.mark.parametrize("words", ["report", "status-page latest", "status-page --timeout soon"])
def test_wrong_usage(engine, words):
    assert engine.run(*words.split()).code == 2
