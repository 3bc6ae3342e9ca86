"""The job of test_gpu_training.py is migrated three times, taken, loses a node and is recovered."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from cw_snapshot.lab import namespaces
from tests.lab.conftest import make_lab  # noqa: F401 - a fixture
from tests.support import fake_gpu, real_nccl
from tests.support.between_steps import cuts
from tests.support.containers.gpu_migration import WAIT, Sums, make, waiting
from tests.support.containers.gpu_training import EPOCH_STEPS, Training, gpus_of, mapped, rank_in
from tests.support.containers.runtimes import Box
from tests.support.engine import losses
from tests.support.gpu_verdicts import store_verdict
from tests.support.lab.cluster import by_step

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow, real_nccl.needed]

DRIVER_615 = {"FAKE_CUDA_VERSION": "13040"}


def migrate(job: Training, rank: int, source: str, node: str, gpu: int, *, first: str) -> dict:
    """:param first: the node of rank 0, which has the job's record."""
    old, staying = job.boxes[rank], rank_in(job.boxes[1 - rank])
    library, new = mapped(rank_in(old), "libcwnccl.so"), waiting(job, rank, node, gpu)
    words = ["migrate", "train", "--from", source, "--to", node, "--json"]
    words += ["--state-dir", job.lab.folder / "nodes" / first]
    assert job.engine.ok(*words, "--plan").json["predicted_parts_seconds"]["nccl"] > 0
    report = job.engine.ok(*words).json
    assert old.wait() == 0, old.logs()
    job.boxes[rank] = new
    job.wait_steps(2)
    assert gpus_of(rank_in(new)) == {f"/dev/nvidia{gpu}"}
    assert mapped(rank_in(new), "libcwnccl.so") == library
    assert rank_in(job.boxes[1 - rank]) == staying
    return report


def power_off(job: Training, node: str, box: Box) -> None:
    """Nothing confirms the death, so the containers wait for `recover`."""
    namespaces.batch(["link set eth0 down"], namespace=Path(box.network).name)
    job.lab.kill(node, confirmed=False)
    with suppress(ProcessLookupError):
        os.kill(box.pid, signal.SIGKILL)


def tour(job: Training) -> None:
    """The nodes of a lab share their GPUs, so a container on another node can get the same one."""
    neighbour = job.start_neighbour(gpu=2)
    job.start(*WAIT, n1=0, n2=1)
    job.wait_steps(2)
    migrate(job, 1, "n2", "n3", gpu=1, first="n1")
    job.agents["n4"].upgrade()  # the destination has another build of our libraries
    migrate(job, 0, "n1", "n4", gpu=3, first="n1")
    migrate(job, 1, "n3", "n2", gpu=4, first="n4")
    for lines in losses(job.out).values():
        assert len(lines) == len(set(lines)), "a step was made twice"

    spare = waiting(job, 2, "n3", gpu=0)
    taken = job.take_from("n4")
    assert taken["nodes"] == ["n4", "n2"]
    job.wait_steps(2)
    power_off(job, "n2", job.boxes[1])
    reached, job.boxes[1] = len(by_step(job.out)[0]), spare
    words = ["recover", "train", "--assume-dead", "n2", "--json"]
    done = job.engine.run(*words, "--state-dir", job.lab.folder / "nodes" / "n4")
    assert done.code == 0, "\n".join([done.out, *job.logs()])
    assert (done.json["recovered"], done.json["snapshot"]) == (True, taken["snapshot"])
    assert [tree["to"] for tree in done.json["trees"]] == ["n4", "n3"]
    job.boxes[0].await_log("stays: it was ended for a recovery")
    assert [gpus_of(rank_in(box)) for box in job.boxes] == [{"/dev/nvidia3"}, {"/dev/nvidia0"}]
    while len(by_step(job.out)[0]) <= reached + EPOCH_STEPS:
        job.wait_steps(1)
    assert neighbour.running()


def test_torch(engine, make_lab, podman, cuda_torch) -> None:  # noqa: F811
    job = make(Training, engine, make_lab, podman, cuda_torch)
    tour(job)
    found = job.finish()
    assert [box.wait() for box in job.boxes] == [0, 0], job.logs()
    job.undisturbed(steps := int(found[0]["final"]))
    assert found == by_step(engine.folder / "reference")
    assert len(set(found[0].values())) > steps, "the job computes nothing"


class TrainingWithOptimizers(Training):
    def rank_command(self, rank: int) -> tuple[list[str], list[str], dict[str, str]]:
        command, volumes, env = super().rank_command(rank)
        # As an image would set it: `env` in the command would replace the hook's folder.
        (path,) = (word for word in command if word.startswith("PYTHONPATH="))
        command.remove(path)
        return [*command, "--optimizers"], volumes, env | DRIVER_615 | {"PYTHONPATH": path.partition("=")[2]}


def test_what_a_verdict_chooses(engine, make_lab, podman, cuda_torch) -> None:  # noqa: F811
    engine.environment |= DRIVER_615
    job = make(TrainingWithOptimizers, engine, make_lab, podman, cuda_torch)
    store_verdict(engine, job.lab, "n1,n2,n3")
    job.start(*WAIT, n1=0, n2=1)
    job.wait_steps(3)
    migrated = migrate(job, 1, "n2", "n3", gpu=3, first="n1")
    job.gpus.show({0: 1, 3: 1}, apps=[(0, rank_in(job.boxes[0]), 1), (3, rank_in(job.boxes[1]), 1)])
    taken = job.take_from("n1", "--gpu-custom-storage")
    assert "gpu-custom-storage" not in str(taken["findings"])
    for report in (migrated, taken):
        assert report["communicators"] == "kept"
        assert {code for code, _ in cuts(report)} == {"cut-between-steps"}

    spare = waiting(job, 2, "n4", gpu=4)
    power_off(job, "n3", job.boxes[1])
    job.boxes[1] = spare
    recover = ["recover", "train", "--assume-dead", "n3", "--state-dir", job.lab.folder / "nodes" / "n1"]
    refused = engine.run(*recover)
    assert refused.code == 3 and "n4, which has no stored verdict" in refused.err
    store_verdict(engine, job.lab, "n4")
    reached = len(by_step(job.out)[0])
    engine.ok(*recover)
    while len(by_step(job.out)[0]) <= reached:
        job.wait_steps(1)
    ended = job.finish()
    job.undisturbed(int(ended[0]["final"]))
    assert ended == by_step(engine.folder / "reference")


def test_exact_sums(engine, make_lab, podman) -> None:  # noqa: F811
    job = make(Sums, engine, make_lab, podman, {})
    tour(job)
    for rank, lines in losses(job.out).items():
        assert fake_gpu.steps_of(lines, rank)
    (job.out / "end").touch()
    assert [box.wait() for box in job.boxes] == [0, 0], job.logs()
