"""Takes into the agents' caches, and restores from them."""

from __future__ import annotations

import shutil
import sys
from datetime import timedelta

import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster as Agents
from cw_snapshot.coordinator.cluster.caches.recoverable import recovery_sources
from cw_snapshot.coordinator.config.settings import load_settings
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine
from tests.support.lab.cache import ONE_EACH, read_from, roll_back
from tests.support.lab.caches import cache_of, cached_cluster, slow_store, store_away, take_until_recoverable
from tests.support.lab.cluster import Cluster

pytestmark = [pytest.mark.root, pytest.mark.lab]

_MANY_PACKS = """import os, runpy, sys
ballast, _ = os.urandom(150 << 20), sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")"""


def offered(cluster: Cluster, *alive: str) -> tuple[list[tuple[str, str]], str]:
    settings, agents = load_settings(cluster.engine.environment, {}), Agents.load(cluster.lab.cluster_file)
    with recovery_sources(settings, agents, "train", alive, timedelta(minutes=1)) as found:
        return [(one.commit.snapshot, one.level) for one in found.snapshots], "\n".join(found.notes)


@pytest.mark.slow
def test_an_encrypted_snapshot_comes_from_the_next_source_that_has_it(
    engine: Engine, make_lab: MakeLab
) -> None:
    engine.encrypt()
    cluster = cached_cluster(engine, make_lab)
    cluster.train("n1,n2", run=ONE_EACH)
    first = cluster.take()["snapshot"]
    for node in ("n1", "n2"):  # so the next take relies on chunks that only the store has
        shutil.rmtree(cache_of(cluster, node))
    assert offered(cluster, "n1", "n2") == ([(first, "durable")], "")
    taken = cluster.take()
    assert taken["recoverable_seconds"] and taken["pages"]["known_bytes"], taken["notes"]
    for path in cache_of(cluster, "n1").rglob("*"):
        assert not path.stat().st_mode & 0o077
        assert path.is_dir() or b"exchange.py" not in path.read_bytes()

    with store_away(engine):
        report = roll_back(cluster, "n1", "n3")
    assert report["snapshot"] == taken["snapshot"] and "repository could not be" in report["notes"][0]
    assert read_from(report) == {"n1": {"cache"}, "n3": {"peers"}}

    for path in cache_of(cluster, "n1").glob("*/*/*_*"):
        path.write_bytes(bytes(path.stat().st_size))
    assert read_from(roll_back(cluster, "n1", "n2")) == {"n1": {"cache", "peers"}, "n2": {"cache"}}

    (engine.repository / "snapshots" / "train" / taken["snapshot"]).unlink()  # as retention does
    assert offered(cluster, "n1", "n2") == ([(first, "durable")], "")
    engine.ok("stop", "train")
    assert not list(cache_of(cluster, "n2").iterdir())


@pytest.mark.slow
def test_a_snapshot_is_recoverable_while_the_store_hangs(engine: Engine, make_lab: MakeLab) -> None:
    cluster = cached_cluster(engine, make_lab)
    with slow_store(cluster) as store:
        cluster.train("n1,n2", run=ONE_EACH)
        store.hold()
        taking, draft = take_until_recoverable(cluster)
        listed = engine.ok("list", "train", "--json").json
        assert (listed["snapshots"], [one["snapshot"] for one in listed["recoverable"]]) == ([], [draft])
        store.release(refusing=True)
        assert taking.wait() == 5
        assert f"{draft} became recoverable" in engine.ok("status").out
        assert offered(cluster, "n2") == ([(draft, "recoverable")], "")

        store.hold(b"")
        assert roll_back(cluster, "n3", "n2")["snapshot"] == draft
        store.release()
        taking, second = take_until_recoverable(cluster)
        assert taking.wait() == 0
        engine.ok("verify", second)
        assert offered(cluster, "n2", "n3") == ([(second, "durable")], "")
        assert offered(cluster, "n1")[0] == [(second, "durable"), (draft, "recoverable")]
        engine.ok("rm", draft, second)
        assert offered(cluster, "n1", "n2", "n3") == ([], "")


@pytest.mark.quick("cache")
def test_a_lone_node_has_a_partner_and_a_full_cache_fails_no_take(engine: Engine, make_lab: MakeLab) -> None:
    cluster = cached_cluster(engine, make_lab, nodes=2)
    cluster.train("n1", run=ONE_EACH, world=1)
    first = cluster.take()["snapshot"]
    advice = engine.run("doctor").out
    assert "2 nodes have caches" in advice and "ok    recommended `cache_size`: 1G, for job train" in advice
    with store_away(engine):
        assert offered(cluster, "n2")[0] == [(first, "durable")]
    for node in ("n2", "n1"):
        other = cache_of(cluster, node) / "other" / "take"
        other.mkdir(parents=True)
        (other / "pin.json").touch()
        with (other / "ballast").open("wb") as file:
            file.truncate(1 << 30)
        taken = cluster.take()
        assert taken["recoverable_seconds"] is None and f"{node}: The cache is full" in taken["notes"][0]
    report = roll_back(cluster, "n1")
    # It may also read packs that the full cache has kept.
    assert report["snapshot"] == taken["snapshot"] and "store" in read_from(report)["n1"]


@pytest.mark.slow
def test_a_draft_outlives_its_command_and_one_node_of_three(engine: Engine, make_lab: MakeLab) -> None:
    cluster = cached_cluster(engine, make_lab)
    with slow_store(cluster) as store:
        cluster.train("n1,n2,n3", run=ONE_EACH, world=3)
        durable = cluster.take()["snapshot"]
        store.hold()
        taking, draft = take_until_recoverable(cluster)
        assert engine.run("rm", draft).code == 3
        taking.kill()
        taking.wait()
        for alive in (("n1", "n2"), ("n1", "n3"), ("n2", "n3")):
            assert offered(cluster, *alive) == ([(draft, "recoverable"), (durable, "durable")], "")
        alone = [offered(cluster, node) for node in ("n1", "n2", "n3")]
        assert any(found == [(durable, "durable")] and draft in notes for found, notes in alone)
        cluster.lab.isolate("n3")
        store.release(refusing=True)
        engine.ok("rm", draft)
        cluster.lab.rejoin("n3")
        assert offered(cluster, "n1", "n2", "n3")[0] == [(durable, "durable")]


@pytest.mark.slow
def test_a_node_without_a_cache_is_named_and_reads_from_peers(engine: Engine, make_lab: MakeLab) -> None:
    cluster = cached_cluster(engine, make_lab)
    cluster.lab.kill("n3")
    cluster.lab.revive("n3")
    cluster.train("n1,n2", sys.executable, "-uc", _MANY_PACKS, run=ONE_EACH)
    cluster.take()
    assert cluster.take()["recoverable_seconds"]
    engine.ok("repo", "verify", "--read-data")
    assert read_from(roll_back(cluster, "n1", "n3"))["n3"] == {"peers"}
    assert "n3 has no cache" in cluster.take()["notes"][0]
    cluster.take("--stop")
    assert not list(cache_of(cluster, "n1").iterdir())
