"""Takes, restores and migrations that keep the real NCCL's communicators."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.conftest import MakeLab
from tests.support import real_nccl
from tests.support.engine import Engine
from tests.support.fake_gpu import OTHER_GPU
from tests.support.fake_nccl.harness import NcclJob, nccl_job
from tests.support.lab.faulty import Faulty

pytestmark = [pytest.mark.lab, pytest.mark.root, real_nccl.needed]


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        made.keep_communicators()
        made.engine.environment["NCCL_P2P_DISABLE"] = "1"
        yield made


@pytest.fixture
def nodes(job: NcclJob, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch) -> Faulty:
    made = Faulty(job.engine, make_lab, monkeypatch, nodes=3)
    job.logs = made.lab.folder / "nodes"
    return made


@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize("net", ["sockets", "plugin"])
def test_experiment(job, net):
    if net == "plugin":
        job.use_plugin()
    job.start("splits", 2, "n1,n2")
    for _ in range(2):
        r = job.take()
        print(r["node_times"], r["findings"])
    for place in ["n2,n1", "n3,n2"]:
        job.take("--stop")
        job.is_gone()
        job.use_gpu(OTHER_GPU)
        job.restore("--nodes", place)
    job.take()
    job.ends_well()
