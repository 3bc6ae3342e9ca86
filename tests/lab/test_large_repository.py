"""A large repository on a cluster: takes through caches and page workers, and prunes on the agents."""

from __future__ import annotations

import os
import shutil
import sys
import time

import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.prune_on_agents import FolderPruneDispatcher
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.maintenance.prune_options import PruneOptions, PruneResult
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine, eventually
from tests.support.lab.cache import ONE_EACH, roll_back
from tests.support.lab.caches import cached_cluster

pytestmark = [pytest.mark.root, pytest.mark.lab]

BIG_RANK = """
import hashlib, mmap, os, time
memory = mmap.mmap(-1, 1100 << 20, mmap.MAP_PRIVATE)
for _ in range(1100):
    memory.write(os.urandom(1 << 20))
os.symlink(hashlib.sha256(memory).hexdigest(), "before")
while not os.path.exists("report"):
    time.sleep(0.2)
os.symlink(hashlib.sha256(memory).hexdigest(), "after")
"""


def make_large(engine: Engine, *options: str) -> None:
    shutil.rmtree(engine.repository)
    assert engine.ok("repo", "init", "--large", "--json", *options).json["large"]


def folders(engine: Engine) -> set[str]:
    return {pack.parent.name for pack in engine.repository.glob("packs/*/*")}


def make_days_old(engine: Engine) -> None:
    earlier = time.time() - 2 * 86400
    for path in [*engine.repository.glob("packs/*/*"), *engine.repository.glob("trash/*/*")]:
        os.utime(path, (earlier, earlier))


def prune_days_later(engine: Engine, *options: str):
    """Prune on the agents, with all packs and marks older than the grace period."""
    make_days_old(engine)
    return engine.ok("repo", "prune", "--on-agents", "--max-unused", "0%", "--json", *options)


@pytest.mark.slow
def test_agents_prune_and_the_kept_snapshot_goes_on(
    engine: Engine, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_PAGE_WORKER_SIZE", "2M")
    make_large(engine)
    cluster = cached_cluster(engine, make_lab, nodes=2)
    cluster.train("n1,n2", run=ONE_EACH, world=2)
    cluster.take()
    kept = cluster.take()["snapshot"]
    assert len(folders(engine)) == 1, "the two trees are one group"
    assert prune_days_later(engine, "--keep-last", "1").json["condemned_packs"]
    pruned = prune_days_later(engine).json
    assert pruned["freed_packs"] and sum(pruned["folders_by_node"].values()) == 1
    assert [one["snapshot"] for one in engine.ok("list", "--json").json["snapshots"]] == [kept]
    engine.verify_all()
    roll_back(cluster, "n1", "n2")


def test_the_command_deletes_what_the_agents_may_not(engine: Engine, make_lab: MakeLab, monkeypatch) -> None:
    make_large(engine)
    lab = make_lab(nodes=1, nics=1)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    engine.ok("run", "--job-id", "train", "--nodes", "n1", "--", "sleep", "1000")
    engine.ok("take", "train", "--stop")
    engine.ok("rm", "latest:train")
    assert prune_days_later(engine).json["condemned_packs"]
    make_days_old(engine)

    monkeypatch.setattr(FolderPruneDispatcher, "_ask", lambda *_: PruneResult(retained=1))
    url = str(engine.repository)
    dispatcher = FolderPruneDispatcher(Cluster.load(lab.cluster_file), Repository.open(url, []), url, print)
    result = dispatcher(PruneOptions(folders=tuple(folders(engine))))
    assert (result.retained, folders(engine)) == (0, set())


@pytest.mark.quick("large-repository")
def test_an_upgrade_beside_a_running_job_with_caches(engine: Engine, make_lab: MakeLab) -> None:
    cluster = cached_cluster(engine, make_lab, nodes=2)
    cluster.train("n1,n2", run=ONE_EACH, world=2)
    cluster.take()
    engine.ok("repo", "upgrade")
    kept = cluster.take()["snapshot"]
    (commit,) = engine.repository.glob(f"snapshots/*/{kept}")
    assert '"folders"' in commit.read_text(), "only the prunes of those folders have to read it"
    prune_days_later(engine, "--keep-last", "1")
    assert prune_days_later(engine).json["freed_packs"]
    engine.verify_all()
    roll_back(cluster, "n1", "n2")


@pytest.mark.slow
def test_large_packs_a_key_and_agents_that_are_away(
    engine: Engine, make_lab: MakeLab, tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CW_SNAPSHOT_PAGE_WORKER_SIZE", "1G")  # only page workers write large packs
    key = tmp_path / "key"
    key.write_bytes(bytes(range(32)))
    engine.environment |= {"CW_SNAPSHOT_KEY_FILE": str(key), "CW_SNAPSHOT_UPLOADS": "2"}
    make_large(engine, "--encrypt")
    lab = cached_cluster(engine, make_lab, nodes=2, size="3G").lab
    engine.ok("run", "--job-id", "big", "--nodes", "n1", "--", sys.executable, "-S", "-c", BIG_RANK)
    eventually("it is ready", (engine.folder / "before").is_symlink, 120)
    engine.ok("take", "big", "--stop")
    assert max(pack.stat().st_size for pack in engine.repository.glob("packs/*/*")) > 256 << 20
    assert prune_days_later(engine).json["folders_by_node"]
    engine.ok("restore", "latest:big", "--nodes", "n2")
    (engine.folder / "report").touch()
    eventually("it reports", (engine.folder / "after").is_symlink, 120)
    assert (engine.folder / "after").readlink() == (engine.folder / "before").readlink()

    engine.ok("rm", "latest:big")
    for node in ("n1", "n2"):
        lab.kill(node)
    prune_days_later(engine)
    pruned = prune_days_later(engine)
    assert pruned.json["folders_by_node"] == {} and "prunes no more folders" in pruned.err
    assert not folders(engine)
