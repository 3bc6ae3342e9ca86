"""cw-gpu with the driver's custom storage calls."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.snapshot.gpu import arenas, cuda
from cw_snapshot.snapshot.gpu.arenas import Arena
from cw_snapshot.snapshot.gpu.backend import GpuCopyLostError, GpuStepFailedError
from cw_snapshot.snapshot.gpu.cuda import CudaBackend
from cw_snapshot.snapshot.gpu.inventory import GpuContext, GpuDevice
from cw_snapshot.snapshot.gpu.job_memory import attribute_to_job
from cw_snapshot.snapshot.kernel import procfs
from tests.cuda_ckpt_c.hold import computes_on
from tests.support.fake_gpu import GPU, KIB, OTHER_GPU, Job

pytestmark = pytest.mark.root

MINUTE = timedelta(seconds=60)
BYTES = KIB << 10
Begin = Callable[..., tuple[Job, list[Arena], CudaBackend]]


@pytest.fixture
def begin(
    cw_gpu: Path, start: Callable[[int], Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Begin]:
    """Starts a job and a session, and prepares that. Its arguments are the sizes of the arenas, by GPU."""
    monkeypatch.setenv("FAKE_CUDA_VERSION", "13040")
    monkeypatch.setattr(cuda, "program", lambda _: cw_gpu)
    made: list[tuple[list[Arena], CudaBackend]] = []

    def begun(*sizes: int) -> tuple[Job, list[Arena], CudaBackend]:
        job = start(0)
        own = [arenas.create(job.pid, uuid, 0) for uuid in (GPU, OTHER_GPU)[: len(sizes)]]
        for arena, size in zip(own, sizes, strict=True):
            os.ftruncate(arena.fd, size)
        made.append((own, CudaBackend([job.pid], tmp_path / "log", arenas=own)))
        made[-1][1].prepare(MINUTE)
        return job, *made[-1]

    yield begun
    for own, session in made:
        session.end()
        arenas.close(own)


def held(session: CudaBackend) -> None:
    for step in (session.pin, session.lock, session.checkpoint):
        step(MINUTE)


@pytest.mark.parametrize(
    ("room", "copied"),
    [((0,), [BYTES]), ((BYTES // 4, 2 << 20), [BYTES // 4 * 3, BYTES // 4]), ((BYTES, BYTES), [BYTES, 0])],
    ids=["nothing pinned", "one of two outgrown", "an idle GPU"],
)
def test_out_and_back(
    begin: Begin, room: tuple[int, ...], copied: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    if copied[0] < BYTES:
        monkeypatch.setenv("FAKE_CUDA_TWO_GPUS", "1")
    job, own, session = begin(*room)
    held(session)
    assert [arena.size for arena in own] == copied
    session.unlock(MINUTE)
    computes_on(job)


def test_an_arena_of_another_size_is_not_copied_back(begin: Begin) -> None:
    _, (arena,), session = begin(BYTES)
    held(session)
    os.ftruncate(arena.fd, BYTES // 2)
    with pytest.raises(GpuCopyLostError) as lost:
        session.unlock(MINUTE)
    assert "other GPUs or sizes" in str(lost.value.evidence)


def test_what_fails_before_the_copy_does_no_harm(
    begin: Begin, driver: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pinning fails; then the job turns out to use a GPU that has no arena."""
    monkeypatch.setenv("FAKE_CUDA_TWO_GPUS", "1")
    job, _, session = begin(BYTES)
    for fault, answer in (("pin -1 2\n", "OUT_OF_MEMORY"), ("", "INVALID_CONTEXT")):
        driver.write_text(fault)
        with pytest.raises(GpuStepFailedError) as failed:
            held(session)
        assert answer in str(failed.value.evidence)
    session.unlock(MINUTE)
    computes_on(job)


def test_an_arena_gets_its_pages_next_to_its_gpu(begin: Begin) -> None:
    """The stand-in's first GPU is on node 0, and its second on none."""
    _, own, session = begin(2 << 20, 2 << 20)
    session.pin(MINUTE)
    assert [os.fstat(arena.fd).st_blocks * 512 for arena in own] == [2 << 20] * 2
    (worker,) = procfs.children(session._helper.pid)
    mapped = [line.split() for line in Path(f"/proc/{worker}/numa_maps").read_text().splitlines()]
    assert sorted(words[1] for words in mapped if "cw-arena" in str(words)) == ["default", "prefer:0"]


def test_what_is_pinned() -> None:
    gpus = [GpuDevice(uuid, "", 100, used, 0) for uuid, used in (("a", 60), ("b", 10), ("idle", 0))]
    running = [GpuContext("a", 1, 50), GpuContext("b", 2, 9), GpuContext("a", 77, 10)]
    assert arenas.expected_sizes(attribute_to_job(gpus, running, [1, 2]), running, [1, 2]) == {
        (1, "a"): 50,
        (2, "b"): 9,
    }
    assert arenas.expected_sizes(gpus, [], [1]) == {(1, "a"): 60, (1, "b"): 10}
    assert arenas.expected_sizes(gpus[::2], [], [1, 2]) == {(1, "a"): 30, (2, "a"): 30}
    assert arenas.expected_sizes(gpus, [], [1, 2]) is None
