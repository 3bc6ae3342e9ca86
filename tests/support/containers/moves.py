"""A job in containers on lab nodes, and the containers that wait to receive its trees."""

from __future__ import annotations

from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry
from tests.support.containers.image import JOBS
from tests.support.containers.pods import NOTICE, Pods
from tests.support.containers.runtimes import Box
from tests.support.engine import eventually
from tests.support.lab.cluster import EXCHANGE

_COMMAND = ["python3", "/jobs/exchange.py", *EXCHANGE[1:], "--out", "/out", "--slow-while", "/out/slow"]


class MovingPods(Pods):
    master = ""

    def rank(self, node: str, rank: int, **how) -> Box:
        network, address = self.network()
        self.master = self.master or address
        env = {
            "RANK": rank,
            "NODE_RANK": rank,
            "WORLD_SIZE": 2,
            "MASTER_ADDR": self.master,
            "MASTER_PORT": 2000,
        }
        how = {"volumes": [JOBS, f"{self.out}:/out"], "network": network, "env": env, **how}
        return self.agents[node].run(self.podman, "train", _COMMAND, "--nnodes", "2", *NOTICE, **how)

    def state(self, node: str):
        return self.lab.folder / "nodes" / node

    def waiting(self, node: str, box: Box, job: str = "train") -> Box:
        """Return `box` once its standby is announced."""

        def announced() -> bool:
            assert box.running(), box.logs()
            found = StandbyRegistry(self.state(node)).waiting(job)
            return any(one.target.placeholder.pid == box.pid for one in found)

        eventually("its standby waits", announced, 120)
        return box

    def move(self, on: str, *words: str, job: str = "train"):
        """Run `migrate` as on the node `on`."""
        return self.engine.run(
            "migrate", job, *words, "--max-pause", "100s", "--json", "--state-dir", self.state(on)
        )
