"""Unmodified torch trains over NCCL while it is taken, killed and restored elsewhere.

torch, NCCL, criu and the nodes are real. CUDA is a stand-in (tests/fake_cudart).
"""

from __future__ import annotations

import itertools
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.snapshot.native import native_dir
from tests import fake_cudart, fake_gpu
from tests.build import JOBS
from tests.engine import Engine, whole_lines
from tests.lab.cluster import Cluster, by_step
from tests.lab.conftest import MakeLab

pytestmark = [pytest.mark.lab, pytest.mark.root]

JOB = JOBS / "nccl_torch.py"
TAKES = int(os.environ.get("NCCL_TORCH_TAKES", "100"))
"""Of the slow tests together."""
STEP_SECONDS = 0.5
"""About how long a slow step lasts."""
ONE_NODE = ("n1", "n2", "n3")
TWO_NODES = ("n1,n2", "n3,n1", "n1,n3", "n2,n3")
"""Where the job runs, in turn. Ranks get new addresses, each other's, and their own again."""
WITHOUT_COMMUNICATOR = {
    *("ncclGetErrorString", "ncclGetVersion", "ncclMemAlloc", "ncclMemFree"),
    *("ncclGetLsaMultimemDevicePointer", "ncclGetPeerDevicePointer"),  # of a window, which forbids takes
}
"""These may go straight to NCCL."""


def traces(folder: Path) -> dict[str, list[str]]:
    """Each rank's numbered calls. Those that a restore repeated count once, if they were the same."""
    return {path.name: list(dict.fromkeys(whole_lines(path.read_text()))) for path in folder.iterdir()}


class Training(Cluster):
    variables: dict[str, str]
    torchrun = False

    def python(self, trace: str) -> tuple[str, ...]:
        """`env`, because only the job may see these libraries."""
        folder = self.engine.folder / trace
        folder.mkdir()
        variables = {**self.variables, "FAKE_NCCL_TRACE": folder}
        return ("env", *(f"{name}={value}" for name, value in variables.items()), sys.executable)

    def disturb(self, places: tuple[str, ...], world: int, takes: int, restore_every: int) -> None:
        chance, place = random.Random(takes * world), itertools.cycle(places)  # noqa: S311
        per_node = str(world // len(places[0].split(",")))
        launcher, ranks = self.python("calls"), ("--nproc-per-node", per_node)
        if self.torchrun:
            launcher, ranks = (*launcher, "-m", "torch.distributed.run", *ranks), ()
        self.train(next(place), *launcher, run=("--gpu", *ranks), world=world)
        for number in range(1, takes + 1):
            time.sleep(chance.uniform(0, STEP_SECONDS))
            report = self.take("--gpu")
            for times in report["node_times"].values():
                assert 0 < times["cut"] < times["down"] < times["locked"]
            self.wait_steps(1)
            if number % restore_every == 0:
                self.kill()
                reached = len(by_step(self.out)[0])
                self.restore("latest:train", next(place))
                while len(by_step(self.out)[0]) <= reached:
                    self.wait_steps(1)
            print(f"take {number}: paused for {report['pause_seconds']} s", flush=True)

    def assert_undisturbed(self) -> None:
        """Compare with as many steps of a job that has neither takes nor our library."""
        engine, losses = self.engine, self.finish()
        assert engine.run("wait", "train").code == 0, self.logs()
        out = engine.folder / "reference"
        options = ("--out", out, "--steps", losses[0]["final"])
        command = [*self.python("reference-calls"), *self.program, *options]
        engine.job("reference", command, "--nodes", "n1", "--nproc-per-node", str(self.world))
        assert engine.run("wait", "reference").code == 0, self.logs()

        expected = traces(engine.folder / "reference-calls")
        for rank in range(self.world):
            kinds = {line.split()[1] for line in expected[str(rank)]}
            assert kinds >= {"ncclAllReduce", "ncclAllGather", "ncclReduceScatter", "ncclSend", "ncclRecv"}
            assert len(set(losses[rank].values())) == len(losses[rank]), "the job computes nothing"
        assert traces(engine.folder / "calls") == expected
        assert losses == by_step(out)
        assert not [line for line in self.logs() if "misuse" in line]


@pytest.fixture
def job(
    engine: Engine,
    make_lab: MakeLab,
    cuda_torch: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> Iterator[Training]:
    smi = tmp_path / "nvidia-smi"
    smi.write_text(f"#!/bin/sh\necho {fake_gpu.GPU}, Fake 1, 1024, 0, 1024, Disabled\n")
    smi.chmod(0o755)
    # The agents are started with these.
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(fake_gpu.build(tmp_path)["driver"]))
    made = Training(engine, make_lab(nodes=getattr(request, "param", 3), nics=1), (JOB,))
    with fake_gpu.device(Path(f"/dev/nvidia-cw-torch-{os.getpid()}")) as device:
        made.variables = {**cuda_torch, "FAKE_CUDA_DEVICE": str(device)}
        yield made
    print(*made.logs(), sep="\n")


def test_the_library_covers_every_nccl_function_that_torch_links() -> None:
    """One that it lacked would hand our handle to NCCL."""
    linked = {name for name in fake_cudart.linked() if name.startswith("nccl")}
    ours = subprocess.check_output(["nm", "-D", "--defined-only", native_dir() / "libcwnccl.so"], text=True)
    assert "ncclAllReduce" in linked
    assert linked - set(ours.split()) - WITHOUT_COMMUNICATOR == set()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_one_node(job: Training) -> None:
    job.disturb(ONE_NODE, world=2, takes=2, restore_every=2)
    job.assert_undisturbed()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_two_nodes_with_split_and_non_blocking_communicators(job: Training) -> None:
    job.program += ("--eager",)
    job.variables["TORCH_NCCL_USE_COMM_NONBLOCKING"] = "1"
    job.disturb(TWO_NODES, world=2, takes=3, restore_every=2)
    job.assert_undisturbed()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_live_migrations(job: Training) -> None:
    job.train("n1,n2", *job.python("calls"), run=("--gpu", "--nproc-per-node", "1"), world=2)
    for source, destination in (("n2", "n3"), ("n1", "n2")):
        report = job.engine.ok("migrate", "train", "--gpu", "--from", source, "--to", destination, "--json")
        print(f"paused for {report.json['pause_seconds']} s", flush=True)
        job.wait_steps(1)
    job.assert_undisturbed()


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("places", "world", "options"), [(ONE_NODE, 2, ("--eager",)), (TWO_NODES, 4, ())], ids=["one", "two"]
)
def test_many_takes_at_random_moments(
    job: Training, places: tuple[str, ...], world: int, options: tuple[str, ...]
) -> None:
    job.program += options
    job.torchrun = True
    job.disturb(places, world, takes=TAKES // 2, restore_every=5)
    job.assert_undisturbed()
