"""What ranks say to each other while they are taken, and after they came back elsewhere: no byte of TCP is
lost, doubled or a stranger's, and remembered addresses lead to where the other is now."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest

from cw_snapshot.lab import namespaces
from tests.lab.conftest import MakeLab
from tests.support.criu_variants import criu_of
from tests.support.engine import Engine, eventually
from tests.support.lab.traffic import Talk

pytestmark = [pytest.mark.lab, pytest.mark.root]

STRANGER = """
import socket
with socket.create_server(("", 9000)) as server:
    server.accept()
    print("somebody came", flush=True)
"""


@pytest.fixture
def talk(engine: Engine, make_lab: MakeLab) -> Talk:
    return Talk(engine, make_lab(nodes=4, nics=1))


@pytest.mark.quick("P2")
def test_taken_in_full_flow(talk: Talk) -> None:
    """Often, without a restore: nothing is lost to a take."""
    talk.start("n1,n2")
    for _ in range(5):
        talk.take()


@pytest.mark.slow
def test_elsewhere_and_back(talk: Talk) -> None:
    talk.start("n1,n2")
    first = talk.take()
    talk.kill()
    stranger = [*namespaces.command_prefix(talk.lab.node("n1").namespace), sys.executable, "-c", STRANGER]
    with subprocess.Popen(stranger, stdout=subprocess.PIPE) as at_old_address:
        try:
            talk.restore(first, "n3,n4")
            talk.dial("1")
            talk.move("n3,n4")  # the same nodes again, which remember how they led connections
            talk.dial("2")
            talk.move("n4,n3")
            talk.dial("3")
        finally:
            at_old_address.kill()
        assert at_old_address.stdout is not None
        assert at_old_address.stdout.read() == b""
    talk.move("n2,n3")
    talk.dial("4")
    talk.kill()
    assert not talk.tables()
    talk.connections = ["0", "udp"]
    talk.restore(first, "n1,n2")
    talk.kill()
    assert not talk.tables()


@pytest.mark.slow
def test_restored_by_criu_alone(talk: Talk) -> None:
    """The scripts of both nodes are held until both trees are there."""
    talk.start("n1,n2")
    talk.take()
    talk.kill()
    plain, go = talk.engine.folder / "plain", talk.engine.folder / "go"
    talk.engine.ok("repo", "export", "latest:talk", plain)
    criu = shlex.join(criu_of(talk.engine.variant).command())
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CRIU": criu, "HOLD": str(go)}
    scripts = []
    for node in ("n1", "n2"):  # the second only when the first could speak, and would be answered by nobody
        command = [*namespaces.command_prefix(talk.lab.node(node).namespace), plain / node / "restore.sh"]
        script = talk.engine.other_process(command, env=environment)
        rebuilt = plain / node / "rebuilt"
        eventually(f"{node} is rebuilt", lambda r=rebuilt, s=script: r.exists() or s.poll() is not None)  # type: ignore[misc]
        scripts.append(script)
    go.touch()
    talk.flows()
    assert [script.poll() for script in scripts] == [None, None]


@pytest.mark.slow  # takes over a minute
def test_the_masters_address_survives_a_return_to_its_node(engine: Engine, make_lab: MakeLab) -> None:
    talk = Talk(engine, make_lab(nodes=3, nics=1))
    talk.start("n1,n2")
    for name, (dead, nodes) in enumerate((("n1", ["n3", "n2"]), ("n2", ["n1", "n3"])), 1):
        talk.take()
        talk.lab.kill(dead)
        report = engine.ok("recover", "talk", "--proof-timeout", "100s", "--json").json
        assert [tree["to"] for tree in report["trees"]] == nodes
        talk.lab.revive(dead)
        talk.dial(str(name))
    assert "tree 0 returns to n1" in " ".join(report["notes"])

    snapshot = talk.move("n3,n2")
    listen = 'import socket; s = socket.create_server(("", 9000)); print(flush=True); input()'
    neighbour = [*namespaces.command_prefix(talk.lab.node("n1").namespace), sys.executable, "-c", listen]
    with subprocess.Popen(neighbour, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None and other.stdout.readline()
        refused = [engine.run("migrate", "talk", "--from", "n2", "--to", "n1")]
        talk.kill()
        refused.append(engine.run("restore", snapshot, "--nodes", "n3,n1"))
        other.kill()
    assert all(one.code == 3 and "listens on port 9000 of n1" in one.err for one in refused), refused

    talk.restore(snapshot, "n3,n1")
    talk.dial("3")
    talk.move("n3,n2")  # with the connection that was redirected
    engine.ok("migrate", "talk", "--from", "n2", "--to", "n1")
    talk.dial("4")
