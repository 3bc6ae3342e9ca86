"""A migration of a job that keeps its communicators needs a destination with as many NICs."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest

from cw_snapshot.lab import agents
from cw_snapshot.snapshot.network import netns
from tests.support import real_nccl
from tests.support.engine import Engine
from tests.support.fake_nccl.harness import JOB, NcclJob, nccl_job
from tests.support.lab.faulty import Faulty
from tests.support.lab.migrate_gpu import nodes

__all__ = ["nodes"]  # a fixture

pytestmark = [pytest.mark.lab, pytest.mark.root, pytest.mark.slow, real_nccl.needed]

MIGRATE = ("migrate", JOB, "--gpu", "--from", "n2", "--to", "n3", "--json")


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        made.keep_communicators()
        made.use_plugin()
        made.engine.environment |= {"CWSNAP_NET_IFNAME": "eth", "NCCL_P2P_DISABLE": "1"}
        yield made


def ip(nodes: Faulty, node: str, *lines: str) -> None:
    with netns.network_of(agents.agent_pid(nodes.lab.folder, nodes.lab.node(node)) or 0):
        subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)


def test_one_more_nic_refuses_the_plan(job: NcclJob, nodes: Faulty) -> None:
    job.start("dp", 1, "n1,n2")
    ip(nodes, "n3", "link add eth9 type veth", "address add 192.0.2.1/24 dev eth9", "link set eth9 up")
    refused = job.engine.run(*MIGRATE, "--plan")
    assert refused.code == 3 and "the net plugin had the NICs" in refused.err, refused.err
    ip(nodes, "n3", "link delete eth9")
    assert job.engine.ok(*MIGRATE).json["communicators"] == "kept"
    job.trains()
    assert job.take()["communicators"] == "kept"
