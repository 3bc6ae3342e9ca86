"""What `test_standby_nodes.py` shares with other tests."""

from __future__ import annotations

import pytest

from tests.support.containers.image import JOBS
from tests.support.containers.pods import NOTICE, Pods
from tests.support.lab.cluster import EXCHANGE


class Exchange(Pods):
    def start(self, *nodes: str) -> list:
        networks, boxes = [self.network() for _ in nodes], []
        command = [
            "python3",
            "/jobs/exchange.py",
            *EXCHANGE[1:],
            "--out",
            "/out",
            "--slow-while",
            "/out/slow",
        ]
        for rank, node in enumerate(nodes):
            env = {
                "RANK": rank,
                "NODE_RANK": rank,
                "WORLD_SIZE": 2,
                "MASTER_ADDR": networks[0][1],
                "MASTER_PORT": 2000,
            }
            how = {"volumes": [JOBS, f"{self.out}:/out"], "network": networks[rank][0], "env": env}
            boxes.append(
                self.agents[node].run(self.podman, "train", command, "--nnodes", "2", *NOTICE, **how)
            )
        return boxes


@pytest.fixture
def pods(engine, make_lab, podman):
    return Exchange(engine, make_lab(nodes=2, nics=1), podman, EXCHANGE)
