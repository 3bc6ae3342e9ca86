"""What a release has left in its nodes' caches serves today's agents."""

from __future__ import annotations

import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from cw_snapshot.coordinator.cluster.caches.recoverable import recovery_sources
from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.lab import labs, namespaces
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from tests.release import Release, releases_with, saves
from tests.release.installation import TODAY, Command, Installation
from tests.release.scenario import NODES
from tests.root.golden.make import JOB
from tests.support.engine import Engine, eventually
from tests.support.lab.caches import restore_newest, store_away
from tests.support.release.upgrade import COUNTER, assert_counts_on, restart_agent
from tests.support.storage.doubles import pour

pytestmark = [pytest.mark.root, pytest.mark.lab]


def kill_job(lab: labs.Lab) -> None:
    def programs() -> dict[int, str]:
        return namespaces.processes([node.namespace for node in lab.plan.members])

    for pid, name in programs().items():
        if name == "cw-init":
            os.kill(pid, signal.SIGKILL)
    eventually("the job is gone", lambda: "perl" not in programs().values())


@pytest.fixture
def with_caches(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Engine:
    engine.environment["CW_SNAPSHOT_CACHE_SIZE"] = "1G"
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "1G")
    return engine


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize(("release", "schema"), [("second", 1), ("previous", 2)])
def test_a_job_is_recovered_from_the_caches_that_a_release_has_filled(
    with_caches: Engine, lasting: Path, request: pytest.FixtureRequest, release: str, schema: int
) -> None:
    engine = with_caches
    before = Command(Installation(lasting, request.getfixturevalue(release)).python, engine)
    before.new_repository()
    with before.lab(counted_by="--nodes" if release == "second" else "--node-count") as lab:
        before("run", "--job-id", "train", *NODES, "--", *COUNTER)
        assert_counts_on(engine, 2)
        snapshot = before("take", "train", "--max-pause", "60s")["snapshot"]
        pins = [json.loads(pin.read_text()) for pin in lab.folder.glob("nodes/*/cache/train/*/pin.json")]
        assert [pin["schema"] for pin in pins] == [f"cw-snapshot/cache-pin/{schema}"] * 2

        for node in ("n1", "n2"):
            restart_agent(lab, node)
        kill_job(lab)
        with store_away(engine):
            assert restore_newest(engine, "n2", "n1")["snapshot"] == snapshot
        assert_counts_on(engine, 2)


def contents(repository: Repository, commit: Commit) -> list[dict[str, object]]:
    trees = (pour(repository, tree.ref) for tree in commit.nodes)
    return [{name: stream.pages for name, stream in tree.items()} for tree in trees]


@pytest.mark.parametrize("release", releases_with("saves"), ids=str)
def test_a_cached_save_is_read_from_the_caches_and_then_uploaded(
    with_caches: Engine, release: Release
) -> None:
    engine, golden = with_caches, release.folder / "saves"
    shutil.rmtree(engine.repository)
    repository = Repository.open(shutil.copytree(golden / "repository", engine.repository))
    (earlier,) = repository.list_snapshots()
    with Command(TODAY, engine).lab() as lab:
        orders = {}
        for node in saves.NODES:
            cache = shutil.copytree(golden / node, lab.folder / "nodes" / node / "cache", dirs_exist_ok=True)
            cache.chmod(0o700)
            # The agents must not upload yet, and then not to the place of the recording.
            (order,) = cache.glob(f"{JOB}/*/awaits-upload")
            orders[order] = order.read_text().replace(str(saves.REPOSITORY), str(engine.repository))
            order.write_text(order.read_text().replace(str(saves.REPOSITORY), str(engine.folder / "away")))

        settings = load_settings(engine.environment, {})
        cluster = ClusterExecutor(JobRecords(settings.state_dir), settings, saves.NODES).cluster
        with recovery_sources(settings, cluster, JOB, saves.NODES) as sources:
            save = sources.snapshots[0].commit
            assert save.ref != earlier
            cached = contents(sources.repository, save)
        assert repository.list_snapshots() == [earlier]

        for order, text in orders.items():
            order.write_text(text)
        for node in saves.NODES:
            restart_agent(lab, node)
        eventually("both nodes have uploaded it", lambda: not any(order.exists() for order in orders), 90)
    assert repository.read_commit(save.ref) == save
    assert verify_repository(repository, threads=1, share=1).problems == ()
    assert contents(Repository.open(engine.repository), save) == cached
