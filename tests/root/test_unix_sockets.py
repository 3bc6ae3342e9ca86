"""Unix sockets that lead outside the job, and connections that it has not accepted yet."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.support.criu_variants import Variant, criu_of
from tests.support.daemons import ask, collector, command, stop_and_keep, warnings
from tests.support.engine import Engine
from tests.support.mover import Job, Move, on
from tests.support.root.export import export
from tests.support.root.export import start as start_script
from tests.support.users import Users

pytestmark = pytest.mark.root

HELPERS = """
def connect(name, kind=socket.SOCK_STREAM):
    made = socket.socket(socket.AF_UNIX, kind); made.connect(name); return made
def listen(name):
    made = socket.socket(socket.AF_UNIX); made.bind(name); made.listen(64); return made
"""


def listen(path: Path, kind: int = socket.SOCK_STREAM) -> socket.socket:
    made = socket.socket(socket.AF_UNIX, kind)
    made.settimeout(60)
    made.bind(str(path))
    made.listen()
    return made


def start(engine: Engine, folder: Path, code: str) -> None:
    engine.job("job", command(folder))
    assert ask(folder, f"{HELPERS}\n{code}\n1") == 1


@pytest.mark.slow
@pytest.mark.every_criu("criu4.2-oldkernel")
def test_connections_to_outside_come_back_closed(lasting: Path, engine: Engine) -> None:
    with ExitStack() as ours:
        streams = ours.enter_context(listen(lasting / "streams"))
        packets = ours.enter_context(listen(lasting / "packets", socket.SOCK_SEQPACKET))
        ours.enter_context(listen(lasting / "deaf"))
        code = """a, b, c = connect("streams"), connect("packets", socket.SOCK_SEQPACKET), connect("deaf")
c.send(b"never accepted"); door = listen(os.path.abspath("door"))"""
        start(engine, lasting, code)
        daemon = ours.enter_context(streams.accept()[0])
        ours.enter_context(packets.accept()[0])
        daemon.send(b"unread")
        visitors = [ours.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2)]
        for visitor in visitors:
            visitor.connect(str(lasting / "door"))
            visitor.send(b"hello")
        assert ask(lasting, "d = door.accept()[0]\nd.recv(9)") == b"hello"

        found = warnings(engine.take("job"))
        assert {(one["code"], one["severity"]) for one in found} == {("unix-closed", "warning")}
        told = " ".join(one["evidence"] for one in found)
        assert all(f"{lasting}/{name} (" in told for name in ("streams", "packets", "deaf", "door")), told
        assert f"pid {os.getpid()})" in told
        assert ask(lasting, "a.send(b'still'), a.recv(9), door.accept()[0].recv(9)") == (
            5,
            b"unread",
            b"hello",
        )
        assert daemon.recv(9) == b"still"

        engine.stop("job")
        engine.restore("latest:job")
        assert ask(lasting, "a.recv(9)") == b"unread"
        assert {ask(lasting, f"{name}.recv(9)") for name in "abcd"} == {"ConnectionResetError"}
        assert ask(lasting, "a.send(b'x')") == "BrokenPipeError"
        assert ask(lasting, "a = connect('streams')\na.send(b'again')") == 5
        assert ours.enter_context(streams.accept()[0]).recv(9) == b"again"
        stop_and_keep(engine)
        engine.restore("latest:job")
        assert {ask(lasting, f"{name}.recv(9)") for name in "ab"} == {"ConnectionResetError"}


@pytest.mark.slow
@pytest.mark.every_criu("criu4.2-oldkernel")
def test_connections_inside_the_job_stay(lasting: Path, engine: Engine) -> None:
    code = """early = socket.socket(socket.AF_UNIX); sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
door = listen("door"); near = connect("door"); far = door.accept()[0]; early.connect("door")
near.send(b"one"); near.shutdown(socket.SHUT_WR)
box = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); box.bind("box")
sender.connect("box"); sender.send(b"two")
left, right = socket.socketpair(); sent, kept = socket.socketpair()
socket.send_fds(left, [b"x"], [sent.fileno()]); sent.close()"""
    start(engine, lasting, code)
    stop_and_keep(engine, "--force")  # preflight can't see who holds a socket that is in flight
    engine.restore("latest:job")
    assert ask(lasting, "far.recv(9), far.recv(9), far.send(b'back'), near.recv(9)") == (
        b"one",
        b"",
        4,
        b"back",
    )
    assert ask(lasting, "sender.send(b'3'), box.recv(9), box.recv(9)") == (1, b"two", b"3")
    assert ask(lasting, "early.send(b'late'), door.accept()[0].recv(9)") == (4, b"late")
    assert ask(lasting, "os.write(socket.recv_fds(right, 1, 1)[1][0], b'y'), kept.recv(1)") == (1, b"y")


def test_what_no_job_could_open_again_is_refused(lasting: Path, engine: Engine) -> None:
    with listen(lasting / "daemon") as server:
        start(engine, lasting, "a, b, c = (connect('daemon') for _ in range(3)); os.dup2(c.fileno(), 0)")
        ends = [server.accept()[0] for _ in range(3)] + [*socket.socketpair()]
        with on(None):
            ends.append(socket.socket(socket.AF_UNIX))
        try:
            for end in ends[:2]:
                socket.send_fds(end, [b"x"], [ends[3].fileno()])
            ask(lasting, "door = listen('door')\nsocket.recv_fds(a, 1, 1)[0]")
            ends[5].connect(str(lasting / "door"))
            ask(lasting, "visitor = door.accept()[0]\n1")
            refused = [one for one in engine.findings("job") if one["severity"] == "refusal"]
        finally:
            for end in ends:
                end.close()
    assert [one["code"] for one in refused] == ["unix-outside"] * 4
    told = " ".join(one["what"] for one in refused)
    assert all(why in told for why in ("stdin", "socket pair", "descriptors wait", "network namespace"))


@pytest.mark.slow
def test_datagrams_reach_a_collector_that_the_owner_may_reach(lasting: Path, engine: Engine) -> None:
    users, abstract = Users(engine), f"\0{secrets.token_hex(8)}"
    (lasting / "closed").mkdir(mode=0o755)
    names = [lasting / "there", abstract, lasting / "gone", lasting / "private", lasting / "closed/log"]
    with ExitStack() as before:
        for name in names:
            before.enter_context(collector(name))
        users.ok("run", "--job-id", "nobody.job", *command(lasting))
        code = f"logs = [connect(name, socket.SOCK_DGRAM) for name in {[*map(str, names)]}]\nlen(logs)"
        assert ask(lasting, HELPERS + code) == 5
        assert warnings(users.ok("take", "nobody.job", "--json").json) == []
    engine.stop("nobody.job")
    (lasting / "closed").chmod(0o700)
    with (
        collector(names[0]) as one,
        collector(abstract) as two,
        collector(names[3], 0o600),
        collector(names[4]),
    ):
        done = users.ok("restore", "latest:nobody.job", "--files", "keep")  # `closed` can't be compared
        assert [ask(lasting, f"logs[{n}].send(b'line')") for n in range(5)] == [4, 4, *["OSError"] * 3]
        assert one.recv(9) == two.recv(9) == b"line"
    assert [f"{name} can't be reached" in done.out + done.err for name in names] == [False] * 2 + [True] * 3


def test_a_root_without_capabilities_gets_none_of_ours(lasting: Path, engine: Engine) -> None:
    with collector(lasting / "log", 0o600):
        engine.job("job", ["setpriv", "--bounding-set=-dac_override", *command(lasting)])
        assert ask(lasting, HELPERS + "log = connect('log', socket.SOCK_DGRAM)\nlog.send(b'line')") == 4
        stop_and_keep(engine)
        os.chown(lasting / "log", 1, 1)
        assert "log can't be reached (Permission denied)" in str(engine.restore("latest:job"))


def test_an_export(lasting: Path, engine: Engine) -> None:
    with listen(lasting / "daemon"), collector(lasting / "log"):
        start(engine, lasting, "a, b = connect('daemon'), connect('log', socket.SOCK_DGRAM)")
        stop_and_keep(engine)
    (lasting / "log").unlink()
    script = export(engine, "job")
    _, told = start_script(engine, script, stderr=subprocess.PIPE).communicate()
    assert f"the job sends to {lasting}/log" in told.decode()
    with collector(lasting / "log") as log:
        start_script(engine, script)
        assert ask(lasting, "a.recv(1), b.send(b'line')") == (b"", 4)
        assert log.recv(9) == b"line"


def test_a_move(lasting: Path, criu_variant: Variant) -> None:
    with ExitStack() as cleanup, listen(lasting / "daemon") as server, collector(lasting / "syslog") as log:
        job = Job(lasting, command(lasting), criu_of(criu_variant), cleanup)
        code = (
            "a, b, (c, d) = connect('daemon'), connect('syslog', socket.SOCK_DGRAM), socket.socketpair()\n1"
        )
        assert ask(lasting, HELPERS + code) == 1
        cleanup.enter_context(server.accept()[0])
        move = Move(job)
        move.ahead()
        move.skeleton()
        old, new = move.park()
        move.settle(new, old)
        assert ask(lasting, "a.recv(1)") == "ConnectionResetError"
        assert ask(lasting, "b.send(b'line'), c.send(b'x'), d.recv(1)") == (4, 1, b"x")
        assert log.recv(9) == b"line"


# Three workers keep a slow server's queue full. Each sends its numbers in order, and does not wait.
SATURATED = """import time
door, last, errors = listen("door"), {}, []
def work(name):
    for n in range(1 << 60):
        with connect("door") as line:
            line.send(b"%d %d" % (name, n))
            if n % 2: line.recv(1)
def serve():
    while True:
        with door.accept()[0] as line:
            name, n = map(int, (line.recv(99) or b"9 0").split())
            if name < 3 and n != last.get(name, -1) + 1: errors.append((name, n))
            last[name] = n; time.sleep(0.001)
for name in range(3):
    if not os.fork(): work(name)
threading.Thread(target=serve).start()"""


@pytest.mark.slow
def test_a_saturated_server_loses_no_request(lasting: Path, engine: Engine) -> None:
    takes = 30
    start(engine, lasting, SATURATED)
    ended = threading.Event()

    def visit() -> None:
        # A take must stop the job and look at its queue between two visits, also on a busy machine.
        while not ended.wait(0.03):
            with socket.socket(socket.AF_UNIX) as client, suppress(BlockingIOError):  # the queue is full
                client.setblocking(False)
                client.connect(str(lasting / "door"))
                client.send(b"9 0")

    (visitor := threading.Thread(target=visit)).start()
    try:
        for _ in range(takes):
            engine.take("job", "--max-pause", "60s")
    finally:
        ended.set()
        visitor.join()
    goes_on = (
        "before = dict(last)\nwhile any(last[n] < before[n] + 5 for n in range(3)): time.sleep(.01)\nerrors"
    )
    assert ask(lasting, goes_on) == []
    engine.stop("job")
    engine.restore("latest:job")
    assert ask(lasting, goes_on) == []


@pytest.mark.slow
def test_data_that_the_job_never_accepts_is_named(lasting: Path, engine: Engine) -> None:
    """Its parent must not see a child stopped meanwhile."""
    code = """import time
if not (child := os.fork()): time.sleep(999)
seen = []; threading.Thread(target=lambda: seen.append(os.waitpid(child, os.WUNTRACED))).start()
door = listen('door'); near = connect('door'); near.send(b'waits')"""
    start(engine, lasting, code)
    done = engine.run("take", "job", "--max-pause", "2s")
    assert done.code == 4 and f"door of pid {engine.root('job')}" in done.err, done.err
    assert ask(lasting, "seen, door.accept()[0].recv(9)") == ([], b"waits")
    engine.assert_clean()
