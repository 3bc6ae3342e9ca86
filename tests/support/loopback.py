"""A real agent on a loopback port, for what needs no lab."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cw_snapshot.coordinator.config.cluster_file import SCHEMA
from cw_snapshot.lab import certificates


@contextmanager
def agent_on_loopback(folder: Path, state: Path) -> Iterator[tuple[Path, subprocess.Popen[bytes]]]:
    """The file of a cluster with the one node n1, and its agent."""
    certificates.write_certificates("loopback", {"n1": "127.0.0.1"}, folder)
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    identity = {"authority": "ca.pem", "certificate": "coordinator.pem", "key": "coordinator.key"}
    file = folder / "cluster.json"
    file.write_text(json.dumps({"schema": SCHEMA, **identity, "nodes": {"n1": address}}))
    line = ["setpriv", "--pdeathsig", "KILL", Path(sys.executable).with_name("cw-snapshot"), "agent"]
    line += ["--node", "n1", "--listen", address, "--state-dir", state, "--authority", folder / "ca.pem"]
    line += ["--certificate", folder / "n1.pem", "--key", folder / "n1.key"]
    with subprocess.Popen(line, stdout=subprocess.PIPE) as agent:
        try:
            assert agent.stdout and agent.stdout.readline() == b"ready\n"
            yield file, agent
        finally:
            agent.kill()
