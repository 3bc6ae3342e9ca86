"""`cluster import` moves the state folders of the releases into a real etcd. No node answers."""

from __future__ import annotations

from dataclasses import asdict, replace

import pytest

from cw_snapshot.coordinator.records.jobs.cluster import (
    ClusterJob,
    ClusterJobStore,
    OpenMigration,
    unimported_warning,
)
from tests.release import RELEASES
from tests.support.cli.cluster_import_cmd import copy_state, steps

JOB = ClusterJob("llama", 0, ["n1", "n2"], ["train"], "2026-01-02T03:04:05+00:00")


@pytest.fixture
def shared(etcd, state, run, monkeypatch):
    """The records in the store that `run` uses."""
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(etcd.cluster_file))
    return ClusterJobStore.of(etcd.settings(state))


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_state_folder_of_a_release(run, state, shared, etcd, release):
    jobs = copy_state(release, state)
    planned = run("cluster", "import", "--plan", "--json")
    assert (planned.code, shared.names(), etcd.store().list("policy/jobs")) == (0, [], {})
    done = run("cluster", "import", "--json")
    assert (done.code, steps(done)) == (0, steps(planned))
    assert {job: shared.find(job) for job in shared.names()} == jobs != {}
    if "healed" in jobs:
        assert steps(done)["healing", "healed"] == "copied"
        assert etcd.store().get("policy/jobs/healed.json").document["story"]["good"] == 1
    with shared.lock("nodes"):
        shared.forget("nodes")
    assert run("cluster", "import").out == "nothing to import\n", "what was removed does not come back"


def test_a_damaged_record_stays_and_stops_no_other(run, state, shared, caplog):
    local = ClusterJobStore(state)
    local.save(JOB)
    local.save_migration(move := OpenMigration("op", "llama", "n3", ["n2", "n3"], asdict(JOB)))
    (state / "cluster-jobs" / "a.json").write_text("{")
    run("ps")
    assert "may run (llama)" in caplog.text
    done = run("cluster", "import", "--json")
    assert (done.code, steps(done)) == (3, {("job", "a"): "failed", ("job", "llama"): "copied"})
    assert "not checked on n1, n2" in done.json["steps"][1]["detail"]
    assert (shared.find("llama"), shared.open_migration("llama").operation) == (JOB, move.operation)
    assert (state / "cluster-jobs" / "a.json").read_text() == "{"
    assert unimported_warning(state) == ""


def test_an_older_record_does_not_replace_the_stores(run, state, shared):
    ClusterJobStore(state).save(JOB)
    with shared.lock("llama"):
        shared.save(newer := replace(JOB, incarnation=1, started="2026-02-02T03:04:05+00:00"))
    assert steps(run("cluster", "import", "--json")) == {("job", "llama"): "kept"}
    assert shared.find("llama") == newer


def test_without_a_store(run):
    assert run("cluster", "import", "--json").json["code"] == "no-cluster"
