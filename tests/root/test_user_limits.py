"""No user can use up the users' socket."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from cw_snapshot._system.build import this_build
from cw_snapshot.snapshot.kernel import procfs
from tests.support.engine import Engine, eventually
from tests.support.users import PYTHON, Users, trail

pytestmark = pytest.mark.root

SMALL_AGENT = """import sys
from cw_snapshot.cli import main; from cw_snapshot.cli.base import user_limits
from cw_snapshot.coordinator.node.quotas.slots import SlotLimit as Limit
user_limits.WAITING = Limit(user_limits.WAITING.name, 1, 1)
user_limits.COMMANDS = user_limits.ALL_COMMANDS = 1
del sys.argv[1]
sys.exit(main.run())"""
ENDLESS = """import socket, sys
agent = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET); agent.connect(sys.argv[1])
agent.send(b"v" + sys.argv[2].encode())
try:
    while True: agent.send(b"q" + b"[" * 32768)
except OSError: pass
while True:
    try: packet = agent.recv(65536)
    except ConnectionResetError: continue
    if packet[:1] == b"2": print(packet[1:].decode(), end="")
    if packet[:1] == b"x": sys.exit(int(packet[1:]))"""


@pytest.mark.slow
def test_waiting_commands_leave_room_for_takes_and_for_other_users(engine: Engine) -> None:
    engine.environment["CW_SNAPSHOT_USER_JOBS"] = "1"
    users = Users(engine, (sys.executable, "-c", SMALL_AGENT))
    for user in ("nobody", "daemon"):
        engine.job(user, ["sh", "-c", "echo up; exec sleep 600"], "--user", user, cwd=Path("/"))
    following = [users.start("logs", "-f", user, user=user) for user in ("nobody", "daemon")]
    assert [one.stdout and one.stdout.readline() for one in following] == [b"up\n"] * 2
    refused = users.run("wait", "nobody", "--json")
    assert (refused.code, refused.json["code"]) == (3, "limit")
    assert "waiting commands of a user" in refused.err
    assert [trail(engine.state)[-1][key] for key in ("event", "outcome")] == ["denied", "limit"]
    one_more = ("run", "--job-id", "nobody.second", "true")
    assert "limit on user_jobs: 2 running jobs, where 1" in users.run(*one_more).err
    users.ok("take", "nobody", "--stop")
    assert following[0].wait(60) == 0
    eventually("its slot is free", lambda: len(procfs.children(users.agent.pid)) == 1)
    users.ok("run", "--wait", *one_more[1:])


@pytest.mark.slow
def test_limits_on_requests_are_told_by_name(engine: Engine) -> None:
    engine.environment["CW_SNAPSHOT_USER_REQUESTS"] = "1"
    users = Users(engine, ("prlimit", f"--data={1 << 30}", "--cpu=20"))
    endless = users.run("-c", ENDLESS, users.socket, this_build().version, program=Path(PYTHON))
    assert endless.code == 2 and "limit on the size of a user's request, 1 MiB" in endless.out
    refused = users.run("ps", "--json")
    assert (refused.code, refused.json["code"]) == (3, "limit") and "user_requests" in refused.err
    large = (
        "sh",
        "-c",
        'V=$(printf %0120000d 0); export A=$V B=$V C=$V D=$V E=$V F=$V G=$V H=$V I=$V; "$@"',
        "-",
    )
    refused = users.run("run", "--json", "--job-id", "daemon.job", "true", user="daemon", around=large)
    assert refused.code == 2 and "size of a user's request" in refused.json["message"]
