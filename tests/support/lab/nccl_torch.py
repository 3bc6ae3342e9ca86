"""What `test_nccl_torch.py` shares with other tests."""

from __future__ import annotations

import itertools
import os
import random
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.conftest import MakeLab
from tests.support import fake_gpu
from tests.support.between_steps import python_with
from tests.support.build import JOBS
from tests.support.engine import Engine, whole_lines
from tests.support.gpu_verdicts import DRIVER_610
from tests.support.lab.cluster import Cluster, by_step

JOB = JOBS / "nccl_torch.py"
STEP_SECONDS = 0.5
"""About how long a slow step lasts."""
ONE_NODE = ("n1", "n2", "n3")
TWO_NODES = ("n1,n2", "n3,n1", "n1,n3", "n2,n3")
"""Where the job runs, in turn. Ranks get new addresses, each other's, and their own again."""


def traces(folder: Path) -> dict[str, list[str]]:
    """Each rank's numbered calls. Those that a restore repeated count once, if they were the same."""
    return {path.name: list(dict.fromkeys(whole_lines(path.read_text()))) for path in folder.iterdir()}


class Training(Cluster):
    variables: dict[str, str]
    torchrun = False
    run_options: tuple[str, ...] = ("--gpu",)
    reference_nodes = "n1"
    """As many as the job has: NCCL orders the sends and receives of a group by the ranks' nodes."""
    calls = frozenset({"ncclAllReduce", "ncclAllGather", "ncclReduceScatter", "ncclSend", "ncclRecv"})
    """What every rank's trace must have."""

    def use_graph(self) -> None:
        """Train with an all-reduce that torch captures and replays."""
        self.program = (JOBS / "nccl_torch_graph.py",)
        self.calls = frozenset({"ncclAllReduce", "ncclBroadcast"})

    def python(self, trace: str) -> tuple[str, ...]:
        folder = self.engine.folder / trace
        folder.mkdir()
        return tuple(python_with({**self.variables, "FAKE_NCCL_TRACE": str(folder)}))

    def disturb(self, places: tuple[str, ...], world: int, takes: int, restore_every: int) -> list:
        """Return the takes' reports."""
        reports = []
        chance, place = random.Random(takes * world), itertools.cycle(places)  # noqa: S311
        per_node = str(world // len(places[0].split(",")))
        self.reference_nodes = places[0]
        launcher, ranks = self.python("calls"), ("--nproc-per-node", per_node)
        if self.torchrun:
            launcher, ranks = (*launcher, "-m", "torch.distributed.run", *ranks), ()
        self.train(next(place), *launcher, run=(*self.run_options, *ranks), world=world)
        for number in range(1, takes + 1):
            time.sleep(chance.uniform(0, STEP_SECONDS))
            report = self.take()
            reports.append(report)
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
        return reports

    def assert_undisturbed(self) -> None:
        """Compare with as many steps of a job that has neither takes nor our library."""
        engine, losses = self.engine, self.finish()
        assert engine.run("wait", "train").code == 0, self.logs()
        out = engine.folder / "reference"
        options = ("--out", out, "--steps", losses[0]["final"])
        command = [*self.python("reference-calls"), *self.program, *options]
        per_node = self.world // len(self.reference_nodes.split(","))
        engine.job("reference", command, "--nodes", self.reference_nodes, "--nproc-per-node", str(per_node))
        # After fifty takes there are more steps to repeat than fit into the time limit of `Engine.run`.
        assert engine.start("wait", "reference").wait() == 0, self.logs()

        expected = traces(engine.folder / "reference-calls")
        for rank in range(self.world):
            kinds = {line.split()[1] for line in expected[str(rank)]}
            assert kinds >= self.calls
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
    for name, value in {"PATH": f"{tmp_path}:{os.environ['PATH']}", **DRIVER_610}.items():
        monkeypatch.setenv(name, value)
        engine.environment[name] = value
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(fake_gpu.build(tmp_path)["driver"]))
    made = Training(engine, make_lab(nodes=getattr(request, "param", 3), nics=1), (JOB,))
    with fake_gpu.device(Path(f"/dev/nvidia-cw-torch-{os.getpid()}")) as device:
        made.variables = {**cuda_torch, "FAKE_CUDA_DEVICE": str(device)}
        yield made
    print(*made.logs(), sep="\n")
