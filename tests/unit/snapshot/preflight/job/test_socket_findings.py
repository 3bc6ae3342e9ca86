"""Which unix connections of a running job lead outside."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

from cw_snapshot.snapshot.kernel import tree
from cw_snapshot.snapshot.kernel.process_info import gather
from cw_snapshot.snapshot.preflight.job import socket_findings

# When told, it forks a worker that gets one end of a new connection.
FORKS = """
import os, socket, sys
print(flush=True); sys.stdin.readline()
ours, workers = socket.socketpair()
if os.fork():
    workers.close(); print(flush=True)
else:
    ours.close(); print(flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("outside", [False, True])
def test_a_worker_that_is_forked_while_we_look_is_not_outside(outside: bool) -> None:
    ours, theirs = socket.socketpair()
    how = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [theirs.fileno()] * outside}
    with ours, theirs, subprocess.Popen([sys.executable, "-c", FORKS], bufsize=0, **how) as job:
        job.stdout.readline()
        before = tree.find(job.pid)
        job.stdin.write(b"\n")
        job.stdout.readline(), job.stdout.readline()
        facts = gather(before)
        assert len(list(socket_findings.findings(before, facts))) == 1 + outside
        assert [one.code for one in socket_findings.confirmed_findings(before, facts)] == [
            "unix-outside"
        ] * outside
