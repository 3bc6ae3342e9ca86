"""Jobs with NCCL that an earlier release has started or taken."""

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
    engine.environment["FAKE_NCCL_VERSION"] = "22907"
    with nccl_job(engine, monkeypatch) as made:
        yield made


def test_one_that_would_lose_its_plugin_is_refused(job: NcclJob) -> None:
    job.use_plugin()
    job.start("dp", 1)
    job.take_fails(3, "unloads its net plugin")
    job.trains()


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
