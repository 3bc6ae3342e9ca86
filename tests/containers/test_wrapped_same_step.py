"""Wrapped pods whose owner asks for same-step recovery with an annotation."""

from __future__ import annotations

import json
from functools import partial

import pytest

from cw_snapshot.coordinator.records.jobs.rollback_marks import replay_outcome
from tests.lab.conftest import make_lab, undisturbed_training  # noqa: F401
from tests.support.containers.image import with_torch
from tests.support.containers.runtimes import Containerd
from tests.support.containers.wrapped_pods import WrappingNode
from tests.support.engine import eventually
from tests.support.lab.cluster import TRAINING

pytestmark = [pytest.mark.root, pytest.mark.lab]

ASKS = {"cw-snapshot/same-step": "true"}
_FINDS_HOOK = """
import os, sitecustomize, time
print(os.environ["CWSNAP_HOOKS"], sitecustomize.__file__, os.environ["PYTHONPATH"], flush=True)
time.sleep(1000)
"""


@pytest.fixture
def node(engine, make_lab):  # noqa: F811
    with Containerd("k8s.io") as runtime:
        yield WrappingNode(engine, make_lab(nodes=1, nics=1), runtime)
        print(*(box.logs()[-3000:] for box in runtime.boxes), sep="\n== the next container\n")


def test_all_ranks_get_the_hook_and_their_job_is_recorded_with_it(node, engine):
    job = node.job(2, ["python3", "-c", _FINDS_HOOK], annotations=ASKS)
    node.api.pod("second", job, 1)  # the first waits until all pods are created
    for _, box in (node.start("first", job, 0), node.start("second", job, 1)):
        assert box.await_log("same-step/site").startswith("same-step ")
    node.wait_for_adoption()
    (listed,) = engine.ok("ps", "--state-dir", node.state_dir, "--json").json["cluster_jobs"]
    assert "no process has imported torch" in listed["same_step"], json.dumps(listed)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_neither_a_lost_pod_nor_an_eviction_costs_a_step(node, engine, undisturbed_training):  # noqa: F811
    training = node.pods
    (_, *variables, python), volumes = with_torch()
    command = [python, "/examples/train_ddp.py", *TRAINING[1:], "--out", "/out", "--slow-while", "/out/slow"]
    job = node.job(2, command, annotations=ASKS)
    network, master = training.network()
    env = dict(variable.split("=", 1) for variable in variables)
    env |= {"GLOO_SOCKET_IFNAME": "eth0", "WORLD_SIZE": 2, "MASTER_ADDR": master, "MASTER_PORT": 2000}

    def start(name, rank, network=None):
        mounts = [*volumes, f"{training.out}:/out"]
        return node.start(name, job, rank, mounts, network, env=env | {"RANK": rank})

    node.api.pod("second", job, 1)
    _, survivor = start("first", 0, network)
    pod, lost = start("second", 1)
    node.wait_for_adoption()
    training.wait_steps(10)
    node.take(engine)
    training.wait_steps(15)

    lost.remove()
    node.api.remove(pod)
    pod, successor = start("third", 1)
    survivor.await_log("skips to step")
    outcome = partial(replay_outcome, node.state_dir, node.documents.runs()[0].job)
    assert eventually("it is proven", outcome, 200)["steps_lost"] == 0

    assert node.evict(pod, successor) == 143
    _, last = start("fourth", 1)
    training.wait_steps(3)
    assert "not the same step" not in survivor.logs()
    assert training.finish() == undisturbed_training
    assert [survivor.wait(), last.wait()] == [0, 0]
