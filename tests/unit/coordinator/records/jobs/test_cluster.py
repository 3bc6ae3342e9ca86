from __future__ import annotations

import fcntl
from dataclasses import asdict, replace

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, OpenMigration


def test_a_move_keeps_a_stop_that_began_meanwhile(tmp_path):
    jobs, job = ClusterJobStore(tmp_path), ClusterJob("job", 0, ["a"], [], "2001")
    jobs.save(job)
    jobs.save_migration(
        move := OpenMigration("move", "job", "a", ["a", "b"], asdict(replace(job, nodes=["b"])))
    )
    jobs.update(job, stop_asked=True)
    jobs.record_outcome(move, "went")
    assert jobs.find("job") == replace(job, nodes=["b"], first_nodes=["a"], stop_asked=True)


def test_a_look_at_the_lock_refuses_nobody(tmp_path, monkeypatch):
    jobs = ClusterJobStore(tmp_path)
    with jobs.lock("job"):
        pass
    with (tmp_path / "cluster-jobs/job.lock").open() as looking:
        fcntl.flock(looking, fcntl.LOCK_SH)
        monkeypatch.setattr("time.sleep", lambda _: looking.close())
        with jobs.lock("job"):
            assert jobs.is_locked("job")


def test_a_stop_outlasts_the_restore_that_it_aborts(tmp_path):
    jobs, old = ClusterJobStore(tmp_path), ClusterJob("j", 0, ["a"], [], "")
    jobs.save(replace(old, incarnation=1, stop_asked=True))
    jobs.roll_back("j", old)
    assert jobs.find("j") == replace(old, stop_asked=True)


OURS = ClusterJob("job", 0, ["a"], [], "2001", user="u", kind="containers", should_run=True)
EARLIER = {"id": "job", "incarnation": 0, "nodes": ["b"], "command": [], "started": "2001", "user": "u"}
"""A record as an earlier release has stored it."""


def test_a_stored_move_with_fewer_fields_keeps_those_of_the_record(tmp_path):
    jobs = ClusterJobStore(tmp_path)
    jobs.save(replace(OURS, start_findings=[{"code": "x"}]))
    jobs.save_migration(OpenMigration("move", "job", "a", ["a", "b"], EARLIER))
    move = jobs.open_migration("job")
    jobs.record_outcome(move, "went")
    assert jobs.find("job") == replace(OURS, nodes=["b"], first_nodes=["a"], start_findings=[{"code": "x"}])
    jobs.follow(move.job_after)
    assert (jobs.find("job").in_containers, jobs.find("job").should_run) == (True, True)


def test_a_record_of_an_earlier_release():
    older = EARLIER | {"user": "", "owner": "uid:7"}
    assert (ClusterJob(**older).should_run, ClusterJob(**older).in_containers) == (None, True)
    assert ClusterJob(**older | {"stop_asked": True}).should_run is False


def test_an_end_is_recorded_only_for_the_record_that_was_looked_at(tmp_path):
    jobs = ClusterJobStore(tmp_path)
    jobs.save(OURS)
    jobs.mark_leaving(OURS, ["a"])
    assert jobs.mark_ended(OURS, 137).should_run
    ended = jobs.mark_ended(jobs.find("job"), 1)
    assert (jobs.find("job"), ended.should_run, ended.exit_code) == (ended, False, 1)
    jobs.mark_leaving(ended, ["a"])
    assert jobs.find("job").should_run


def test_a_stop_that_did_not_happen_is_forgotten(tmp_path):
    jobs = ClusterJobStore(tmp_path)
    stopping = replace(OURS, stopping=True)
    jobs.save(stopping)
    with jobs.lock("job"):
        jobs.clear_intents(stopping, lambda: True)
    jobs.clear_intents(stopping, lambda: False)
    assert jobs.find("job") == stopping
    jobs.clear_intents(stopping, lambda: jobs.is_locked("job"))
    assert jobs.find("job") == OURS
