from __future__ import annotations

import fcntl
from dataclasses import asdict, replace

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobs, OpenMove


def test_a_move_keeps_a_stop_that_began_meanwhile(tmp_path):
    jobs, job = ClusterJobs(tmp_path), ClusterJob("job", 0, ["a"], [], "2001")
    jobs.save(job)
    jobs.begin_move(move := OpenMove("move", "job", "a", ["a", "b"], asdict(replace(job, nodes=["b"]))))
    jobs.note(job, stop_asked=True)
    jobs.note_verdict(move, "went")
    assert jobs.find("job") == replace(job, nodes=["b"], stop_asked=True)


def test_a_look_at_the_lock_refuses_nobody(tmp_path, monkeypatch):
    jobs = ClusterJobs(tmp_path)
    with jobs.alone("job"):
        pass
    with (tmp_path / "cluster-jobs/job.lock").open() as looking:
        fcntl.flock(looking, fcntl.LOCK_SH)
        monkeypatch.setattr("time.sleep", lambda _: looking.close())
        with jobs.alone("job"):
            assert jobs.is_busy("job")


def test_a_stop_outlasts_the_restore_that_it_aborts(tmp_path):
    jobs, old = ClusterJobs(tmp_path), ClusterJob("j", 0, ["a"], [], "")
    jobs.save(replace(old, incarnation=1, stop_asked=True))
    jobs.put_back("j", old)
    assert jobs.find("j") == replace(old, stop_asked=True)


def test_a_move_keeps_the_findings_where_older_versions_ignore_them(tmp_path):
    jobs, job = ClusterJobs(tmp_path), ClusterJob("job", 0, ["a"], [], "2001", start_findings=[{"code": "x"}])
    jobs.save(job)
    jobs.begin_move(OpenMove("move", "job", "a", ["a", "b"], asdict(replace(job, nodes=["b"]))))
    move = jobs.open_move("job")
    assert "start_findings" not in move.after
    jobs.note_verdict(move, "went")
    assert jobs.find("job") == replace(job, nodes=["b"])
