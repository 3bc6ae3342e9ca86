"""A job binds, dials and sees the addresses that it learnt at its start, on new ports, wherever it runs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from cw_snapshot.lab import namespaces
from tests.support.engine import eventually, whole_lines

pytestmark = [pytest.mark.lab, pytest.mark.root]

# Rank 1 opens a new port for each request, at its first address, as Ray does for each actor.
# It answers with the address from which rank 0 has come, and rank 0 adds where it sees rank 1.
JOB = """
import itertools, os, socket, time
if os.environ["NODE_RANK"] == "0":
    link = socket.create_server(("", 7000)).accept()[0].makefile("rw")
    for step in itertools.count():
        print(file=link, flush=True)
        host, port = link.readline().split()
        with socket.create_connection((host, int(port))) as worker, open("steps", "a") as steps:
            steps.write(f"{host} {worker.getpeername()[0]} {worker.recv(64).decode()}\\n")
        time.sleep(0.3)
while (link := socket.socket()).connect_ex((os.environ["MASTER_ADDR"], 7000)):
    time.sleep(0.1)
first, link = link.getsockname()[0], link.makefile("rw")
for _ in link:
    with socket.create_server((first, 0)) as worker:
        print(first, worker.getsockname()[1], file=link, flush=True)
        caller, (source, _) = worker.accept()
        caller.send(source.encode())
"""
NEIGHBOUR = "import socket, sys; socket.create_connection((sys.argv[1], 7001), 20)"
LISTENER = "import socket; s = socket.create_server(('', 7001)); print(flush=True); s.accept()"


@pytest.mark.quick("remembered-addresses")
def test_after_a_migration_and_a_restore(engine, make_lab, lasting):
    lab = make_lab(nodes=4, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    (steps := lasting / "steps").touch()

    def goes_on():
        before = len(whole_lines(steps.read_text()))
        eventually("it makes steps", lambda: len(whole_lines(steps.read_text())) > before + 2)
        (line,) = set(whole_lines(steps.read_text()))
        return line.split()[0]

    def on(node, *program):
        return [*namespaces.command_prefix(lab.node(node).namespace), sys.executable, "-c", *program]

    def neighbours_reach_n2():
        with subprocess.Popen(on("n2", LISTENER), stdout=subprocess.PIPE) as listener:
            try:
                listener.stdout.readline()
                subprocess.run(on("n1", NEIGHBOUR, first), check=True)
            finally:
                listener.kill()

    engine.ok("run", "--job-id", "job", "--nodes", "n1,n2", "--", sys.executable, "-c", JOB, cwd=lasting)
    first = goes_on()
    engine.ok("migrate", "job", "--from", "n2", "--to", "n3", "--max-pause", "60s")
    goes_on()
    neighbours_reach_n2()
    engine.ok("take", "job", "--stop", "--max-pause", "60s")
    engine.ok("restore", "latest:job", "--nodes", "n4,n1", "--files", "rewind")
    goes_on()
    neighbours_reach_n2()
