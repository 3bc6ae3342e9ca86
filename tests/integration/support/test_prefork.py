"""A fork stands in for a fresh process, or the server declines."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.lab import agents, labs
from cw_snapshot.snapshot.kernel import procfs
from tests.support import prefork

PROBE = """import json, os, sys
print(json.dumps(["numpy" in sys.modules, os.getcwd(), os.environ["PROBE"], sys.stdin.read(), os.umask(0)]))
sys.exit(7) if sys.argv[1] == "exit" else (sys.stdout.flush(), os.kill(os.getpid(), 15))
"""


def test_a_fork_gets_the_callers_state_and_gives_its_status(prefork_server: str, tmp_path: Path) -> None:
    (tmp_path / "probe.py").write_text(PROBE)
    os.umask(usual := os.umask(0o22))
    cases = [("exit", usual, 7, True), ("die", usual, -signal.SIGTERM, True), ("exit", usual ^ 1, 7, False)]
    for end, umask, status, is_fork in cases:
        with prefork.using(prefork_server):
            command = prefork.forked([sys.executable, "probe.py", end])
        options = {"env": os.environ | {"PROBE": end}, "cwd": tmp_path, "umask": umask}
        done = subprocess.run(command, input=b"typed", stdout=subprocess.PIPE, check=False, **options)
        assert done.returncode == status
        assert json.loads(done.stdout) == [is_fork, str(tmp_path), end, "typed", umask]


def test_only_repeats_of_a_command_are_forks() -> None:
    lines = ["take a --to n1", "take a --to n2", "take a --stop", "restore a", "take a --stop"]
    started = set()
    with prefork.using("socket", started=started):
        assert ["socket" in prefork.forked(line.split()) for line in lines] == [0, 1, 0, 0, 1]
    with prefork.using("socket", started=started):
        assert ["socket" in prefork.forked([verb, "a"]) for verb in ("restore", "recover")] == [1, 0]


@pytest.mark.root
@pytest.mark.lab
def test_only_repeats_of_an_agent_are_forks(prefork_server: str) -> None:
    name = f"test{os.getpid()}"
    with prefork.using(prefork_server, started=set()):
        lab, _ = labs.up(name, 2, 1)
    try:
        pids = [agents.agent_pid(lab.folder, node) for node in lab.plan.members]
        # A fork is a child of the server.
        assert [procfs.read_stat(pid).ppid == os.getpid() for pid in pids] == [True, False]
    finally:
        labs.down(name)
