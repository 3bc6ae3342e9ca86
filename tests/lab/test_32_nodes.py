"""A real job on 32 nodes with etcd, caches and a lease: by direct calls, and through relays."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from cw_snapshot.lab import agents, labs
from tests.lab.conftest import MakeLab, undisturbed_losses
from tests.support.engine import Engine
from tests.support.lab.cluster import EXCHANGE, Cluster
from tests.support.lab.recover import places

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow, pytest.mark.alone]

NODES = [f"n{number}" for number in range(1, 33)]
THROUGH_RELAYS = """
import os
from cw_snapshot.cli.main import run
from cw_snapshot.coordinator.cluster import agents
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.protocol.relay import service as relay_service
agents.DIRECT_NODES = 8
relay_service.PATIENCE *= 15  # all nodes share this machine
service.operate = lambda *_: os._exit(99)  # a direct stream
raise SystemExit(run())
"""


@pytest.mark.parametrize(
    "program", [("-m", "cw_snapshot.cli"), ("-c", THROUGH_RELAYS)], ids=["direct", "relays"]
)
def test_a_take_a_recovery_and_a_migration(
    engine: Engine, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch, program: tuple[str, str]
) -> None:
    def command(*words: str) -> Any:
        line = [sys.executable, "-I", *program, *words, "--json"]
        done = subprocess.run(line, env=engine.environment, stdout=subprocess.PIPE, text=True, check=False)
        assert done.returncode == 0, done.stdout
        cluster.wait_steps(2)
        return json.loads(done.stdout)

    # Only an agent that has the cluster file relays.
    monkeypatch.setattr(agents, "_INHERITED_SETTINGS", {*agents._INHERITED_SETTINGS, "CW_SNAPSHOT_CLUSTER"})
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(labs.FOLDER / f"test{os.getpid()}" / "cluster.json"))
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "256M")
    cluster = Cluster(engine, make_lab(nodes=len(NODES) + 2, nics=1, etcd=True), (*EXCHANGE, "--print-steps"))
    monkeypatch.delenv("CW_SNAPSHOT_CLUSTER")
    cluster.train(",".join(NODES), run=("--nproc-per-node", "1", "--lease", "2m"), world=len(NODES))

    command("take", "train", "--max-pause", "5m")
    engine.ok("lab", "kill", "n7")  # a relay of the take: the recovery must form its groups without it
    assert places(command("recover", "train", "--spares", "n33")) == [*NODES[:6], "n33", *NODES[7:]]
    command("migrate", "train", "--from", "n20", "--to", "n34", "--max-pause", "5m")
    cluster.assert_empty("n20")
    assert cluster.finish() == undisturbed_losses(engine.folder / "reference", EXCHANGE, len(NODES))
