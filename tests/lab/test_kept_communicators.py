"""Takes, restores and migrations that keep the real NCCL's communicators. n3 has another GPU."""

from __future__ import annotations

import json
import re
import socket
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.coordinator.protocol.barrier import GPU_MIGRATION
from cw_snapshot.lab import agents
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.network import netns
from tests.support import real_nccl
from tests.support.engine import Engine, eventually
from tests.support.fake_nccl.harness import JOB, PHASES, TAKE, NcclJob, nccl_job, slow
from tests.support.lab.faulty import Faulty
from tests.support.lab.migrate_gpu import move, nodes, words

__all__ = ["nodes"]  # a fixture

pytestmark = [pytest.mark.lab, pytest.mark.root, real_nccl.needed]


@pytest.fixture
def job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    with nccl_job(engine, monkeypatch) as made:
        monkeypatch.setenv("FAKE_CUDA_VERSION", "13030")  # for the agents
        made.keep_communicators()
        made.engine.environment |= {
            "NCCL_DEBUG": "INFO",
            "NCCL_DEBUG_SUBSYS": "INIT",
            "NCCL_DEBUG_FILE": str(engine.folder / "nccl.%h.%p"),
        }
        yield made


def inits(job: NcclJob) -> int:
    """How often NCCL itself has logged the start of an ncclCommInit function."""
    logs = "".join(path.read_text() for path in job.engine.folder.glob("nccl.*"))
    return len(re.findall(r"ncclCommInit.* Init START", logs))


def holdings(job: NcclJob) -> Counter[tuple[int, str]]:
    """How many threads, descriptors and mappings each rank has."""
    held: Counter[tuple[int, str]] = Counter()
    for rank in range(job.size):
        pid = job.rank(rank)
        held[rank, "threads"] = len(procfs.thread_ids(pid))
        held[rank, "descriptors"] = len(list(Path(f"/proc/{pid}/fd").iterdir()))
        held[rank, "mappings"] = len(list(procfs.mappings(pid)))
    return held


def send_to_new_peer(job: NcclJob, distance: int) -> None:
    (job.folder / f"far-{distance}").touch()
    job.all_say(f"far-{distance}")


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize("net", ["sockets", "plugin"])
def test_twenty_takes_make_no_communicator_and_nothing_grows(job: NcclJob, net: str) -> None:
    if net == "plugin":
        job.use_plugin()
    job.start("dp", 2, "n1,n2")
    at_start = inits(job)
    assert at_start == 2 * job.size
    # The first takes leave the stacks and heaps of our threads, which the later ones use again.
    for _ in range(3):
        job.take()
    before = holdings(job)
    for _ in range(17):
        job.take()
    assert inits(job) == at_start
    eventually("nothing has grown", lambda: not holdings(job) - before, 10)
    job.ends_well()


@pytest.mark.slow_cases("plugin-n2,n1")
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize(
    ("net", "places"),
    [
        ("plugin", "n2,n1"),
        slow("plugin", "n3,n1 n2 n1,n3"),
        slow("sockets", "n2,n1 n3,n2 n1,n2"),
        slow("lazy-sockets", "n2,n1 n3,n2"),
    ],
)
def test_restores_with_other_addresses(job: NcclJob, net: str, places: str) -> None:
    """Swapped, new, together on one node and apart again. The job splits a communicator in every other
    step, and so dials addresses from before and after each restore.
    """
    if net == "plugin":
        job.use_plugin()
    if net == "lazy-sockets":  # as in a fleet's job
        job.engine.environment["NCCL_RUNTIME_CONNECT"] = "1"
    job.start("strangers", 2, "n1,n2")
    at_start = inits(job)
    for distance, place in enumerate(places.split(), 1):
        job.take("--stop")
        job.is_gone()
        following = [steps[-1] + 1 for steps in job.steps()]
        assert job.restore("--nodes", place) == following
        send_to_new_peer(job, distance)
    job.take()
    assert inits(job) == at_start
    job.ends_well()


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
@pytest.mark.parametrize("net", ["sockets", "plugin"])
def test_migrations_to_a_new_and_to_a_former_node(job: NcclJob, net: str) -> None:
    if net == "plugin":
        job.use_plugin()
    job.start("strangers", 2, "n1,n2")
    at_start = inits(job)
    move(job, "n2", "n3", staying=0)
    send_to_new_peer(job, 1)
    move(job, "n1", "n2", staying=2)
    send_to_new_peer(job, 2)
    job.take("--stop")
    job.restore("--nodes", "n1,n2")
    send_to_new_peer(job, 3)
    assert inits(job) == at_start
    job.ends_well()


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
def test_a_communicator_that_bypasses_our_library_is_refused(job: NcclJob) -> None:
    job.start("hidden", 2, "n1,n2")
    job.take_fails(4, "does not know", "NCCL Service")
    job.trains()


@pytest.mark.slow
def test_a_port_of_a_communicator_that_is_in_use_refuses_the_plan(job: NcclJob, nodes: Faulty) -> None:
    job.start("dp", 1, "n1,n2")
    listeners = Path(f"/proc/{job.rank(1)}/net/tcp").read_text()
    inodes = {link.readlink().name[8:-1] for link in Path(f"/proc/{job.rank(1)}/fd").iterdir()}
    rows = [line.split() for line in listeners.splitlines()]
    port = next(int(row[1][-4:], 16) for row in rows if row[3] == "0A" and row[9] in inodes)
    job.take("--stop")
    with netns.network_of(agents.agent_pid(nodes.lab.folder, nodes.lab.node("n3")) or 0):
        other = socket.create_server(("", port))
    with other:
        done = job.engine.run("restore", f"latest:{JOB}", "--nodes", "n1,n3", "--plan")
    assert done.code == 3 and str(port) in done.out + done.err, done
    job.restore("--nodes", "n1,n3")


@pytest.mark.slow
@pytest.mark.parametrize(
    "deaths",
    [
        pytest.param(
            [(who, "before", p) for who in ("kill", "worker") for p in ("down", "lock")], id="in-doubt"
        ),
        *(pytest.param([(who, "after", p) for p in PHASES[1:-1]], id=who) for who in ("kill", "worker")),
        pytest.param([("agent", "after", "lock"), ("term", "after", "cut")], id="agent"),
    ],
)
def test_the_job_outlives_us(job: NcclJob, nodes: Faulty, deaths: list[tuple[str, str, str]]) -> None:
    """`kill` and `term` end the command, which is the coordinator."""
    job.use_plugin()
    job.start("1f1b", 2, "n1,n2")
    job.hurry()
    at_start = inits(job)
    for death in deaths:
        done = nodes.strike(*death, *TAKE)
        assert done.returncode in (4, 5, -9), (death, done)
        nodes.mend(death[0])
        job.trains()
        nodes.assert_clean()
    job.take()
    assert inits(job) == at_start


@pytest.mark.slow
@pytest.mark.parametrize("who", ["kill", "worker"])
def test_the_job_outlives_us_in_a_migration(job: NcclJob, nodes: Faulty, who: str) -> None:
    job.use_plugin()
    job.start("1f1b", 1, "n1,n2")
    job.hurry()
    at_start = inits(job)
    source = "n2"
    for phase in [one.value for one in GPU_MIGRATION][2:-1]:
        nodes.node = source
        destination = "n3" if source == "n2" else "n2"
        nodes.strike(who, "after", phase, *words(source, destination))
        job.trains()
        nodes.assert_clean()
        job.engine.run("settle", JOB)
        source = json.loads(job.engine.ok("ps", "--json").out)["cluster_jobs"][0]["nodes"][1]
    job.take()
    assert inits(job) == at_start
