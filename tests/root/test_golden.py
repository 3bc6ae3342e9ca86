"""Snapshots that older versions took stay restorable for ever. See golden/README.md."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.release import Release, releases_with
from tests.root.golden.make import (
    GOLDEN,
    JOB,
    LEAST_LINES,
    MODEL,
    PLACE,
    WRITTEN,
    bare_container,
    key_of,
    model_content,
    put_program,
)
from tests.support.containers.runtimes import Podman
from tests.support.containers.standbys import Agent, counts, numbers
from tests.support.engine import Engine, consecutive

pytestmark = pytest.mark.root


@pytest.fixture
def place() -> Iterator[None]:
    """The job's program at its old place, for one test of this machine at a time."""
    folder = os.open(PLACE.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        shutil.rmtree(PLACE, ignore_errors=True)  # of a test that was killed
        put_program()
        yield
        shutil.rmtree(PLACE)
    finally:
        os.close(folder)


@pytest.mark.quick("old-snapshots")
@pytest.mark.every_criu
@pytest.mark.parametrize("name", ["first", "encrypted", "places"])
def test_it_counts_on(place: None, engine: Engine, name: str) -> None:
    if key_of(name).exists():
        shutil.copyfile(key_of(name), engine.encrypt())
    assert_it_counts_on(engine, GOLDEN / name)


@pytest.mark.parametrize("release", releases_with("repository"), ids=str)
def test_a_releases_snapshot_counts_on(place: None, engine: Engine, release: Release) -> None:
    assert_it_counts_on(engine, release.folder / "repository")


@pytest.mark.parametrize(
    ("release", "name"),
    [(release, name) for name in ("large", "upgraded") for release in releases_with(name)],
    ids=str,
)
def test_a_releases_large_repository_is_whole_and_can_be_pruned(
    place: None, engine: Engine, release: Release, name: str
) -> None:
    copy = shutil.copytree(release.folder / name, engine.folder / "large")
    engine.ok("repo", "verify", "--read-data", "--repo", copy)
    engine.ok("repo", "prune", "--keep-last", "1", "--alone", "--free-after", "0", "--repo", copy)
    assert_it_counts_on(engine, copy)
    assert len(engine.snapshots()) == 2, "the pinned one and the newest"
    engine.verify_all()


def assert_it_counts_on(engine: Engine, repository: Path) -> None:
    shutil.rmtree(engine.repository)
    shutil.copytree(repository, engine.repository)
    engine.restore(f"latest:{JOB}")
    lines = engine.wait_lines(JOB, 5)
    assert consecutive(lines)
    assert int(lines[0]) >= LEAST_LINES
    engine.assert_clean()


@pytest.mark.slow
@pytest.mark.parametrize("golden", ["container", "at-rest"])
def test_a_containers_job_counts_on(engine: Engine, golden: str) -> None:
    shutil.rmtree(engine.repository)
    shutil.copytree(GOLDEN / golden, engine.repository)
    with Podman() as podman:
        box = Agent(engine).run(podman, JOB, [f"/{JOB}"], **bare_container(podman))
        box.await_log("goes on from")
        assert counts(box), box.logs()
        assert numbers(box)[0] > LEAST_LINES
        assert tuple(Path(f"/proc/{box.pid}/root", name).read_text() for name in WRITTEN) == WRITTEN
        if golden == "at-rest":
            assert Path(f"/proc/{box.pid}/root", MODEL).read_bytes() == model_content()
            assert Path(f"/proc/{box.pid}/root", f"{MODEL}.txt").read_text() == MODEL
