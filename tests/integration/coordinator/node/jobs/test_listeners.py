"""The listeners of a tree."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.jobs import listeners
from cw_snapshot.coordinator.records.jobs.local import new_record, tree_store
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.process.launch import LaunchedTree

pytestmark = pytest.mark.root

LISTENS = "import socket, sys; s = socket.create_server(('', 2000)); print(flush=True); sys.stdin.read()"


def test_they_are_found_in_a_network_of_its_own(tmp_path: Path) -> None:
    command = ["unshare", "--net", sys.executable, "-c", LISTENS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        assert rank.stdout.readline()
        ours = LaunchedTree(os.getpid(), procfs.read_stat(os.getpid()).starttime, rank.pid)
        record = new_record(
            "a", 0, ours, root=rank.pid, command=[], folder="", log="", status=tmp_path / "no"
        )
        tree_store(tmp_path, 1).save(record)
        found = listeners.answer("n1", Settings(state_dir=tmp_path), {"job": "a", "tree": 1})
    assert found == {"listeners": ["0.0.0.0:2000"]}
