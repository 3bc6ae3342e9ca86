"""Snapshots that older versions took stay restorable for ever. See golden/README.md."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from tests.release import Release, releases_with
from tests.root.golden.make import (
    GOLDEN,
    JOB,
    LEAST_LINES,
    PLACE,
    TEMPORARY,
    VOLUME,
    WRITTEN,
    bare_container,
    key_of,
    model_files,
    pod_volumes,
    put_program,
)
from tests.support.containers.runtimes import Podman
from tests.support.containers.standbys import Agent, counts, numbers
from tests.support.engine import Engine, consecutive
from tests.support.storage.doubles import pour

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


def assert_has_streamed_files(repository: Path) -> None:
    """A take that had copied the files in its pause would have stored them in an older format."""
    opened = Repository.open(repository)
    (tree,) = opened.read_commit(opened.find(f"latest:{JOB}")).nodes
    assert any(name.startswith("rest/") for name in pour(opened, tree.ref))


def assert_has_model_files(folder: Path) -> None:
    for name, content in model_files().items():
        assert (folder / name).read_bytes() == content, name


@pytest.mark.parametrize("release", releases_with("files"), ids=str)
def test_a_releases_temporary_files_come_back(place: None, engine: Engine, release: Release) -> None:
    assert_has_streamed_files(release.folder / "files/temporary")
    assert_it_counts_on(engine, release.folder / "files/temporary")
    assert_has_model_files(TEMPORARY)


def restored_root(engine: Engine, podman: Podman, repository: Path, volumes: Sequence[str] = ()) -> Path:
    """Let a container's job count on in a new container, and return the root folder of that."""
    shutil.rmtree(engine.repository)
    shutil.copytree(repository, engine.repository)
    box = Agent(engine).run(podman, JOB, [f"/{JOB}"], volumes=volumes, **bare_container(podman))
    box.await_log("goes on from")
    assert counts(box), box.logs()
    assert numbers(box)[0] > LEAST_LINES
    root = Path(f"/proc/{box.pid}/root")
    assert tuple((root / name).read_text() for name in WRITTEN) == WRITTEN
    return root


@pytest.mark.slow
@pytest.mark.parametrize("golden", ["container", "at-rest"])
def test_a_containers_job_counts_on(engine: Engine, golden: str) -> None:
    with Podman() as podman:
        root = restored_root(engine, podman, GOLDEN / golden)
        if golden == "at-rest":
            assert_has_model_files(root)


@pytest.mark.slow
@pytest.mark.parametrize("release", releases_with("files"), ids=str)
def test_a_releases_pod_gets_its_files_and_its_volume(engine: Engine, release: Release) -> None:
    assert_has_streamed_files(release.folder / "files/pod")
    with Podman() as podman:
        assert_has_model_files(
            restored_root(engine, podman, release.folder / "files/pod", pod_volumes(podman))
        )
        assert_has_model_files(podman.folder / VOLUME)
