"""Exact jobs over NCCL on several nodes (tests/support/fake_nccl/harness.py)."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.conftest import MakeLab
from tests.support.engine import Engine
from tests.support.fake_gpu import OTHER_GPU
from tests.support.fake_nccl.harness import JOB, PHASES, TAKE, NcclJob, nccl_job, slow
from tests.support.lab.faulty import Faulty

pytestmark = [pytest.mark.lab, pytest.mark.root]


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        yield made


@pytest.fixture
def nodes(job: NcclJob, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch) -> Faulty:
    made = Faulty(job.engine, make_lab, monkeypatch, nodes=3)
    job.logs = made.lab.folder / "nodes"
    return made


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize(
    ("program", "net", "places"),
    [
        ("splits", "sockets", "n2,n1 n3,n2"),
        ("1f1b", "plugin", "n2,n3"),
        slow("1f1b", "lasting-plugin", "n2,n3"),
        slow("splits", "lazy-sockets", "n2,n1 n3"),
        slow("threads", "sockets", "n1,n2 n3 n1,n2"),
        slow("splits", "plugin", "n2,n1 n3 n3,n1"),
        slow("dp", "lasting-plugin", "n2,n1 n3 n2,n3"),
    ],
)
def test_restores_with_other_addresses(job: NcclJob, program: str, net: str, places: str) -> None:
    """Swapped, new, together on one node and apart again. Each restored job is taken anew."""
    if net.endswith("plugin"):
        job.use_plugin(stays=net == "lasting-plugin")
    if net == "lazy-sockets":  # as in a fleet's job
        job.engine.environment["NCCL_RUNTIME_CONNECT"] = "1"
    job.start(program, 2, "n1,n2")
    for place in places.split():
        job.take("--stop")
        job.is_gone()
        following = [steps[-1] + 1 for steps in job.steps()]
        job.use_gpu(OTHER_GPU)
        assert job.restore("--nodes", place) == following
    for times in job.take()["node_times"].values():
        assert 0 < times["cut"] < times["down"] < times["locked"] < times["released"] < times["went"]
    job.ends_well()


@pytest.mark.slow
@pytest.mark.parametrize(
    "deaths",
    [
        pytest.param([("kill", "before", "down"), ("worker", "before", "down")], id="in-doubt"),
        *(
            pytest.param([(who, "after", p) for p in PHASES[1:-2]], id=who, marks=pytest.mark.slow)
            for who in ("kill", "worker")
        ),
        slow([("agent", "after", "down"), ("term", "after", "cut"), ("worker", "in=0.02", "cut")]),
    ],
)
def test_the_job_outlives_us(job: NcclJob, nodes: Faulty, deaths: list[tuple[str, str, str]]) -> None:
    job.start("1f1b", 2, "n1,n2")
    job.hurry()
    for death in deaths:
        done = nodes.strike(*death, *TAKE)
        assert done.returncode in (4, 5, -9), (death, done)
        nodes.mend(death[0])
        job.trains()
        nodes.assert_clean()
    job.take()


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
def test_calls_fail_on_one_node(job: NcclJob) -> None:
    job.use_stand_in()
    job.start("threads", 1, "n1,n2")
    job.faults.write_text("ncclCommDestroy 1 2 once")
    job.take_fails(4, "n2", "ncclCommDestroy")
    job.trains()
    job.driver_faults.write_text("checkpoint 0 304 once")
    job.take_fails(4, "n1", "checkpoint")
    job.trains()

    job.hurry()
    job.faults.write_text("bootstrap 1 2")
    job.take_fails(10, "NCCL", "is durable")
    job.is_gone()
    failed = job.engine.run("restore", f"latest:{JOB}", "--nodes", "n3,n1")
    assert failed.code == 4 and "NCCL" in failed.err, failed
    job.is_gone()
    job.faults.unlink()
    job.restore("--nodes", "n3,n1")


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
def test_refusals_leave_all_nodes_training(job: NcclJob) -> None:
    job.start("hidden", 1, "n1,n2")
    job.take_fails(4, "NCCL Service")
    job.trains()
    (job.folder / "stick").touch()
    job.wait("it sticks", lambda: "stuck" in job.log())
    job.hurry(5)
    job.take_fails(4, f"n1 pid {job.rank(0)} made")
    (job.folder / "stick").unlink()
    job.trains()


@pytest.mark.slow
def test_a_long_silence_and_a_cut_cable(job: NcclJob, nodes: Faulty) -> None:
    """Leases and streams last through a slow phase. A node that is cut off comes up in time for the other."""
    job.start("dp", 1, "n1,n2")
    done = nodes.strike("wait=55", "before", "lock", *TAKE)
    assert done.returncode == 0, done
    done = nodes.strike("cut", "after", "hold", *TAKE)
    assert done.returncode == 4, done
    job.trains()


@pytest.mark.slow
def test_a_rank_of_one_node_is_killed(job: NcclJob, nodes: Faulty) -> None:
    job.start("dp", 2, "n1,n2")
    job.hurry()
    job.take()
    for phase in ("cut", "down", "stop", "up"):
        done = nodes.strike(f"pid={job.rank(3)}", "before", phase, *TAKE)
        # The other node's ranks end when their peer dies. On a busy machine that node may report first.
        assert done.returncode in ((4, 6) if phase == "cut" else (10,)), (phase, done)
        job.restore("--nodes", "n1,n2")
