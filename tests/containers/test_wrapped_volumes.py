"""A wrapped pod's job finds its files and its host name in each of its next pods."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from tests.lab.conftest import make_lab  # noqa: F401
from tests.support.containers.runtimes import Containerd
from tests.support.containers.standbys import counts, numbers
from tests.support.containers.wrapped_pods import WrappingNode

pytestmark = [pytest.mark.root, pytest.mark.lab]

_STAGES = """
import itertools, os, socket, time
os.makedirs("/ssd/staged/work")
with open("/ssd/staged/shard", "wb") as shard:
    shard.write(b"x" * (17 << 20))
with open("/scratch/index", "w") as index:
    index.write("ours")
os.chdir("/ssd/staged/work")
steps = os.open("steps", os.O_WRONLY | os.O_CREAT)
for step in itertools.count():
    os.write(steps, b".")
    assert os.path.getsize("steps") == step + 1 and os.path.getsize("../shard") == 17 << 20
    assert open("/scratch/index").read() == "ours"
    print(f"{step}\\nfirst is {socket.gethostbyname('first')}\\n", end="", flush=True)
    time.sleep(0.05)
"""
_VOLUMES = [{"name": "ssd", "hostPath": {"path": "/ssd"}}, {"name": "scratch", "ephemeral": {}}]
_MOUNTS = [{"name": "ssd", "mountPath": "/ssd"}, {"name": "scratch", "mountPath": "/scratch"}]


@pytest.fixture
def node(engine, make_lab):  # noqa: F811
    with Containerd("k8s.io") as runtime:
        yield WrappingNode(engine, make_lab(nodes=1, nics=1), runtime)


def users_folder(path: Path) -> Path:
    path.mkdir()
    os.chown(path, 1000, 1000)
    return path


@pytest.mark.quick("pod-volumes")
def test_a_job_moves_to_another_disk_stays_there_and_returns(node, engine):
    job = node.job(1, ["python3", "-c", _STAGES], _MOUNTS, volumes=_VOLUMES)
    disk_a = users_folder(engine.folder / "a")
    disk_b = users_folder(engine.folder / "b")
    (disk_a / "older").write_text("not the job's")
    os.chown(disk_a / "older", 1000, 1000)
    steps = []
    pod = box = None
    for name, disk in (("first", disk_a), ("second", disk_b), ("third", disk_b), ("fourth", disk_a)):
        if box:
            assert node.evict(pod, box) == 143, box.logs()
            steps += numbers(box)
        network, address = node.pods.network()
        hosts = engine.folder / f"{name}.hosts"
        hosts.write_text(f"127.0.0.1\tlocalhost\n{address}\t{name}\n")
        volumes = [f"{disk}:/ssd", f"{users_folder(engine.folder / name)}:/scratch", f"{hosts}:/etc/hosts"]
        pod, box = node.start(name, job, volumes=volumes, network=network, user=1000)
        node.wait_for_adoption()
        assert counts(box) and "first" not in hosts.read_text().replace(name, ""), box.logs()
        assert counts(box) and re.findall("first is (.*)\n", box.logs())[-1] == address

    steps += numbers(box)
    assert steps == list(range(len(steps)))
    assert os.listdir(disk_b) == ["staged"]
    assert (disk_b / "staged/shard").stat().st_uid == 1000
    assert sorted(os.listdir(disk_a / "staged")) == ["shard", "work"], "an equal file needs no backup"
    assert len(list(disk_a.rglob("*steps.cw-*"))) == 1
