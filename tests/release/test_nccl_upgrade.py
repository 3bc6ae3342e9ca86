"""Jobs with NCCL that an earlier release has started or saved."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.release.installation import Command, Installation, build_release
from tests.support import real_nccl
from tests.support.engine import Engine
from tests.support.fake_nccl.harness import JOB, NcclJob, nccl_job
from tests.support.shared import shared

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture(scope="session")
@shared
def with_gpu_parts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_release(tmp_path_factory.mktemp("whole"), "97428dd", whole=True)


@pytest.fixture
def before(with_gpu_parts: Path, lasting: Path, engine: Engine) -> Command:
    return Command(Installation(lasting, with_gpu_parts).python, engine)


def start_jobs_with(before: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(name: str, command: list[str], *options: str) -> None:
        before("run", "--job-id", name, *options, "--", *command)

    monkeypatch.setattr(before.engine, "job", run)


@pytest.fixture
def job(before: Command, engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NcclJob]:
    start_jobs_with(before, monkeypatch)
    with nccl_job(engine, monkeypatch) as made:
        yield made


def test_one_with_an_outdated_library_is_restored_but_not_taken(job: NcclJob, before: Command) -> None:
    job.start("dp", 1)
    job.take_fails(3, "libcwnccl.so is too old", "start the job again")
    job.trains()
    before("take --gpu --stop", JOB)
    job.restore()
    job.take_fails(3, "libcwnccl.so is too old")
    job.ends_well()


@real_nccl.needed
def test_a_snapshot_with_kept_communicators(
    engine: Engine, lasting: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It holds NCCL's memory and needs the same libraries, so it can't be a golden file."""
    source = build_release(tmp_path_factory.mktemp("keeping"), "a357bd17", whole=True)
    installation = Installation(lasting, source)
    before = Command(installation.python, engine)
    start_jobs_with(before, monkeypatch)
    with nccl_job(engine, monkeypatch) as job:
        job.keep_communicators()
        job.start("dp", 2)
        assert before("take --gpu --stop", JOB)["communicators"] == "kept"
        installation.upgrade()
        job.restore()
        assert job.take()["communicators"] == "kept"
        job.ends_well()
