"""The usual mistakes in migrating a container are named, and the job goes on."""

from __future__ import annotations

import pytest

from tests.lab.conftest import make_lab  # noqa: F401
from tests.support.containers.image import JOBS
from tests.support.containers.moves import MovingPods
from tests.support.lab.cluster import EXCHANGE

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]


def test_each_is_named(engine, make_lab, podman):  # noqa: F811
    def refused(code: str, *words: str, on: str = "n1") -> str:
        done = pods.move(on, "--from", "n2", *words)
        assert done.json["code"] == code, done
        return done.out

    def waits(rank: int, trees: int, **env: str):
        place = ("--nnodes", str(trees), "--node-rank", str(rank))
        how = {"volumes": [JOBS, f"{pods.out}:/out"], "network": pods.network()[0], "env": env}
        return pods.waiting("n3", pods.agents["n3"].run(podman, "train", ["false"], *place, **how))

    pods = MovingPods(engine, make_lab(nodes=3, nics=1), podman, EXCHANGE)
    pods.rank("n1", 0), pods.rank("n2", 1)
    pods.wait_steps(3)
    assert "on the node of rank 0" in refused("job-not-found", on="n2")
    assert pods.move("n1", "--from", "n2", "--to", "node3").code == 6
    waits(1, 3), waits(0, 2)
    told = refused("no-standby", "--to", "n3")
    assert "has --nnodes 3, and the job 2" in told and "has --node-rank 0" in told, told

    waits(2, 2, CUDA_VISIBLE_DEVICES="0")
    assert "on n3 would fit" in refused("no-standby", "--to", "n1")
    planned = pods.move("n1", "--from", "n2", "--gpu", "--plan")
    assert planned.code == 0 and "started without --gpu" in str(planned.json["findings"]), planned
    pods.agents["n3"].kill()
    assert "n3 at" in refused("no-standby", "--to", "n3")
    pods.wait_steps(3)
