"""A job in containers on lab nodes that have caches, whose containers and nodes die."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from cw_snapshot.lab import namespaces
from tests.support.containers.image import JOBS
from tests.support.containers.pods import Pods
from tests.support.containers.runtimes import Box
from tests.support.engine import eventually
from tests.support.lab.cluster import EXCHANGE


class Ranks(Pods):
    """Two ranks of `exchange.py`, each in a container with a network of its own."""

    def __init__(self, engine, lab, podman):
        super().__init__(engine, lab, podman, EXCHANGE)
        self.master = ""

    def rank(self, rank: int, node: str, *options: str, wrapper: str = 'exec "$@"', **how) -> Box:
        """Start one container; rank 0 must be the first. `wrapper` is a shell script around the rank."""
        network, address = self.network()
        self.master = self.master or address
        env = {"RANK": rank, "WORLD_SIZE": 2, "MASTER_ADDR": self.master, "MASTER_PORT": 2000}
        env |= how.pop("env", {})
        command = ["sh", "-c", wrapper, "sh", "python3", "/jobs/exchange.py", *EXCHANGE[1:]]
        command += ["--out", "/out", "--slow-while", "/out/slow"]
        how |= {"volumes": [JOBS, f"{self.out}:/out"], "network": network, "env": env}
        place = ("--nnodes", "2", "--node-rank", str(rank))
        return self.agents[node].run(self.podman, "train", command, *place, *options, **how)

    def on_node(self, node: str) -> tuple[object, ...]:
        """The options with which a command runs as on that node."""
        return "--state-dir", self.lab.folder / "nodes" / node

    def snapshot(self, node: str = "n1") -> str:
        """Take the job from the node of its rank 0, and let it go on for a little."""
        self.wait_steps(2)
        taken = self.take(*self.on_node(node), "--max-pause", "60s")["snapshot"]
        self.wait_steps(2)
        return taken

    def power_off(self, node: str, *boxes: Box, confirmed: bool = True) -> None:
        """Kill a node with its containers, which send no last packet."""
        for box in boxes:
            namespaces.batch(["link set eth0 down"], namespace=Path(box.network).name)
        self.lab.kill(node, confirmed=confirmed)
        for box in boxes:
            with suppress(ProcessLookupError):
                os.kill(box.pid, signal.SIGKILL)
            eventually("it is gone", lambda: not box.running())  # noqa: B023
