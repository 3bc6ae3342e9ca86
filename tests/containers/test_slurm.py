"""A user's sandbox in a real Slurm, behind cw-standby. The batch script is that of the reference."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.kernel import procfs
from tests.support.containers.rootless import USER, front
from tests.support.containers.runtimes import Runtime
from tests.support.containers.standbys import COUNT, Agent
from tests.support.engine import Engine, alive, consecutive, eventually
from tests.support.lab.slurm import JOB, PAGE, numbers, start_now, wait_numbers
from tests.support.slurm import Slurm

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def node() -> Iterator[Runtime]:
    """Its folder is one that users can reach."""
    with Runtime() as made:
        yield made


@pytest.fixture
def agent(engine: Engine, node: Runtime) -> Agent:
    return Agent(engine, name=str(node.folder / "cws"))


@pytest.fixture
def slurm(lasting: Path, plugins: str) -> Iterator[Slurm]:
    proctrack, *private_tmp = plugins.split(", ")
    made = Slurm(lasting / "slurm", proctrack, private_tmp=bool(private_tmp))
    yield made
    made.end()


def documented(sandbox: list[str], command: str) -> str:
    script = re.findall(r"```bash\n([^`]*cw-standby[^`]*)```", PAGE.read_text())[0]
    script = re.sub(r"apptainer exec .*\.sif", lambda _: shlex.join(sandbox), script)
    return re.sub(r"torchrun .*", command, script)


@pytest.mark.parametrize(
    ("runtime", "plugins"),
    [
        ("bwrap --die-with-parent", "linuxproc"),
        ("apptainer", "cgroup"),
        ("apptainer --containall", "cgroup"),
        ("apptainer", "cgroup, private /tmp"),
    ],
)
def test_a_requeued_job_goes_on_in_a_new_sandbox(engine, node, agent, slurm, runtime):
    data = node.folder / "data"
    data.mkdir()
    (data / "job.py").write_text(JOB)
    sandbox = front(runtime, node.folder, {agent.folder: "/cws", data: "/data"})
    job = slurm.submit(documented(sandbox, "python3 /data/job.py /data/end"), environment={})
    name = f"slurm-{job}"

    def comes_back(times: int) -> None:
        start_now(slurm, job)
        eventually("it goes on", lambda: slurm.output(job).count("goes on from") == times or failed())
        wait_numbers(slurm, job, 3)
        assert procfs.status(engine.root(name))["Uid"].split() == [str(USER)] * 4

    def failed() -> None:
        assert slurm.state(job) != "FAILED", slurm.output(job)

    eventually("it starts", lambda: numbers(slurm.output(job)) or failed())
    slurm.run("scancel", "--signal=28", str(job))
    comes_back(1)
    assert consecutive(numbers(slurm.output(job))), "a notice loses no work"

    # Without a notice, from a snapshot of the restored job.
    reached, root = int(numbers(slurm.output(job))[-1]), engine.root(name)
    engine.take(name)
    slurm.run("scontrol", "requeue", str(job))
    comes_back(2)
    assert not alive(root)
    assert int(numbers(slurm.output(job).rpartition("goes on from")[2])[0]) >= reached

    (data / "end").touch()
    assert slurm.wait_state(job, "FAILED")["ExitCode"] == "7:0"
    eventually("every process has ended", lambda: not slurm.processes(job))


@pytest.mark.parametrize(
    ("runtime", "why"),
    [
        ("bwrap --uid 0", f"remaps uid {USER} to root"),
        ("apptainer --fakeroot", "subuid"),
        ("podman", "subuid"),
        ("podman --userns=keep-id", "subuid"),
    ],
)
def test_remapped_users_are_refused_by_name(engine, node, agent, runtime, why):
    sandbox, log = front(runtime, node.folder, {agent.folder: "/cws"}), node.folder / "job.log"
    log.touch()
    client = node.spawn("job", *sandbox, "/cws/cw-standby", "--job-id", f"{USER}.job", "--", *COUNT)
    eventually("it counts or ends", lambda: numbers(log.read_text()) or client.poll() is not None)
    if client.poll() is not None:
        assert (client.returncode, why in log.read_text()) == (ExitCode.REFUSED, True), log.read_text()
        return
    done = engine.run("take", f"{USER}.job")
    assert (done.code, why in done.err) == (ExitCode.REFUSED, True), done.err
    before = len(numbers(log.read_text()))
    eventually("it counts on", lambda: len(numbers(log.read_text())) > before)
