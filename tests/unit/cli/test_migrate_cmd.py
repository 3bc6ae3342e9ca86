"""`migrate` says what is wrong with a request before it calls any node."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore


@pytest.fixture(autouse=True)
def job(state, ended_job):
    ClusterJobStore(state).save(ClusterJob("train", 0, ["n1", "n2"], ["x"], "2026-01-01T00:00:00+00:00"))


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("train", "--from NODE"),
        ("train --from n3", "runs on n1, n2, not on n3"),
        ("train --from n1 --to n2", "already runs on n2"),
        ("train --from n1,n2 --to n3", "one node for each"),
        ("train --from n1,n2 --to n3 --to n3", "n3 is named twice"),
        ("train --from n1 --plan --or-restart", "don't go with --plan"),
        ("done --from n1", "started without --nodes"),
    ],
)
def test_wrong_requests(run, ended_job, words, said):
    done = run("migrate", *words.split())
    assert (done.code, said in done.err) == (2, True), done.err


def test_an_unknown_job(run):
    assert run("migrate", "nobody", "--from", "n1").code == 6


def test_nothing_to_settle(run):
    done = run("settle", "train", "--json")
    assert (done.code, done.json["verdict"], done.json["nodes"]) == (0, None, ["n1", "n2"])
