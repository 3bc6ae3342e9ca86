"""What descriptors hold when a take comes is there after a restore, or the take says so."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from tests.engine import Engine, eventually

pytestmark = pytest.mark.root


def restored(engine: Engine, command: list[str | Path], go: Path) -> list[str]:
    """Take a job that has said "ready", and restore it; what it writes when `go` is there, until "end"."""
    engine.job("job", command)
    eventually("it is ready", lambda: "ready" in engine.log("job"))
    engine.take("job", "--stop")
    engine.restore("latest:job")
    go.touch()
    eventually("it has told all", lambda: "end" in engine.log("job"))
    lines = engine.log("job")
    return lines[lines.index("ready") + 1 : lines.index("end")]


@pytest.mark.every_criu
def test_timers(engine: Engine, built: dict[str, Path], tmp_path: Path) -> None:
    """Those that have fired and were not read, and those that are off."""
    go = tmp_path / "go"
    told = restored(engine, [built["timerfds"], go], go)
    found = {name: tuple(map(int, rest)) for name, *rest in map(str.split, told)}
    ticks = {name: ticks for name, (ticks, _, _) in found.items()}
    assert ticks.pop("often") > 1
    assert ticks == {"seldom": 1, "once": 1, "off": 0, "spent": 0, "later": 0}
    left = {name for name, (_, left, _) in found.items() if left}
    assert left == {"often", "seldom", "later"}
    assert found["later"][2] >= 0, "it would fire early"


def start(engine: Engine, before: str, after: str = "") -> None:
    """Start a job in the engine's folder that runs `before`, and `after` when :func:`rest` asks for it."""
    code = f"""
import ctypes, os, resource, socket, struct, threading, time
libc = ctypes.CDLL(None)
{before}
print('ready')
while not os.path.exists('go'): time.sleep(0.02)
{after}
print('end')
"""
    engine.job("job", [sys.executable, "-u", "-c", code], cwd=engine.folder)
    _said(engine, "ready")


def _said(engine: Engine, word: str) -> list[str]:
    eventually(word, lambda: word in engine.log("job") or not engine.running())
    lines = engine.log("job")
    assert word in lines, "\n".join(lines)
    return lines[: lines.index(word)]


def rest(engine: Engine) -> list[str]:
    """What the second part of the job prints."""
    (engine.folder / "go").touch()
    return _said(engine, "end")[1:]


def evidence(report: Any, code: str) -> list[str]:
    return [finding["evidence"] for finding in report["findings"] if finding["code"] == code]


MPTCP_SERVER = """
server = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 262)
server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
server.bind(('::ffff:127.0.0.1', 0)); server.listen()
def pair(listener, protocol):
    client = socket.socket(proto=protocol); client.connect(('127.0.0.1', listener.getsockname()[1]))
    client.send(b'hello')
    return client, listener.accept()[0]
old = pair(server, 6)
"""


@pytest.mark.every_criu
def test_a_multipath_server_comes_back_as_tcp(engine: Engine) -> None:
    start(
        engine,
        MPTCP_SERVER + "unused = socket.socket(proto=262)",
        "unused.bind(('127.0.0.1', 0)); unused.listen()\n"
        "for a, b in old, pair(server, 262), pair(unused, 6): b.send(b.recv(9)); print(a.recv(9).decode())",
    )
    assert engine.take("job")["findings"] == []
    engine.take("job", "--stop")
    engine.restore("latest:job")
    assert rest(engine) == ["hello"] * 3


def test_a_multipath_connection_is_refused(engine: Engine) -> None:
    start(engine, MPTCP_SERVER + "a, b = pair(server, 262)", "b.send(b.recv(9)); print(a.recv(9).decode())")
    plan = engine.run("take", "job", "--plan", "--json")
    assert plan.code == 3
    assert [line.partition(") ")[2] for line in evidence(plan.json, "mptcp")] == ["fd 6", "fd 7"]
    assert engine.run("take", "job", "--force").code == 4
    assert rest(engine) == ["hello"]


WORKER_OF_NOBODY = """
ours, theirs = socket.socketpair()
if not os.fork():
    resource.setrlimit(resource.RLIMIT_NOFILE, (123, 456))
    resource.setrlimit(resource.RLIMIT_RTTIME, (1 << 40, resource.RLIM_INFINITY))
    os.setgid(65534); os.setuid(65534)
    while theirs.recv(1):
        theirs.send(repr([os.getresuid(), *map(resource.getrlimit, range(16))]).encode())
def ask(): ours.send(b'?'); return ours.recv(4096)
before = ask()
"""


@pytest.mark.every_criu
def test_a_worker_of_another_user_keeps_its_limits(engine: Engine) -> None:
    """The shape of nginx, also where we lack CAP_SYS_RESOURCE."""
    start(engine, WORKER_OF_NOBODY, "print(ask() == before)")
    engine.take("job", "--stop")
    engine.restore("latest:job")
    assert rest(engine) == ["True"]
