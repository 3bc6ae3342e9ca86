"""The order of a job's snapshots is that of its takes, and no clock has a say in it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import permutations

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from cw_snapshot.storage.catalog import repository as repositories
from cw_snapshot.storage.catalog.order import (
    clock_notes,
    in_order,
    placeholder_commit,
    possibly_newer,
    timeline,
)
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy, apply_retention
from cw_snapshot.storage.catalog.retention_candidates import load_candidates
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from tests.support.storage.doubles import MemoryBackend

NOW = datetime(2026, 6, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
errors = st.timedeltas(timedelta(days=-4000), timedelta(days=4000))


def made(hours: float, incarnation: int = 0, before: Sequence[Commit] = (), job: str = "job") -> Commit:
    """A snapshot taken at so many hours from now, by its clock."""
    at = NOW + hours * HOUR
    name = f"{at:%Y%m%dT%H%M%SZ}-{incarnation:08x}"
    return Commit(job, name, incarnation, at, (), before=tuple(commit.snapshot for commit in before))


def orders(commits: Sequence[Commit]) -> list[Commit]:
    """Their order, which does not depend on that in which they are read."""
    (found,) = {tuple(c.snapshot for c in in_order(some, NOW)) for some in permutations(commits)}
    return [next(commit for commit in commits if commit.snapshot == name) for name in found]


@seed(20261224)
@given(
    st.lists(
        st.tuples(st.sampled_from(["take", "restore", "anew", "rm"]), errors, st.integers(0, 9)), max_size=25
    )
)
def test_wrong_clocks_change_nothing(steps: list[tuple[str, timedelta, int]]) -> None:
    """A job is taken, restored from any snapshot, started anew on a machine that knows nothing of it, and
    snapshots are deleted, while each clock is as wrong as it likes."""
    repository = Repository.init(MemoryBackend())
    alive: list[SnapshotRef] = []
    now, incarnation = NOW, 0
    for what, error, which in steps:
        now += HOUR
        if what == "take":
            made = repository.commit(job="job", incarnation=incarnation, nodes=[], now=now + error)
            alive.append(made.ref)
        elif what == "restore" and alive:
            incarnation = repository.read_commit(alive[which % len(alive)]).incarnation + 1
        elif what == "anew":
            incarnation = 0
        elif what == "rm" and alive:
            repository.delete_snapshot(alive.pop(which % len(alive)))
        assert repository.history("job") == alive
        if alive:
            assert repository.find("latest:job") == alive[-1]
    found = apply_retention(load_candidates(repository, alive, pytest.fail), RetentionPolicy(last=3), NOW)
    assert [decision.ref for decision in found if decision.stays] == alive[-3:]


def test_of_older_versions_the_incarnation_decides_then_the_time() -> None:
    first, second, third = made(-5), made(-4), made(-9, incarnation=1)
    assert orders([first, second, third]) == [first, second, third]


def test_one_from_the_future_is_old_where_only_time_decides() -> None:
    wrong, first, second = made(9000), made(-2), made(-1)
    assert orders([wrong, first, second]) == [wrong, first, second]


def test_an_older_version_takes_in_between() -> None:
    """It says nothing of what was there; the next one has seen both."""
    first = made(-3)
    second = made(-8, before=[first])
    third = made(-2)
    fourth = made(-9, before=[first, second, third])
    assert orders([first, second, third, fourth]) == [first, second, third, fourth]


def test_takes_that_say_what_can_not_be() -> None:
    one, two = made(-2), made(-1)
    ring = [replace(one, before=(two.snapshot, one.snapshot)), replace(two, before=(one.snapshot,))]
    three = made(-3, before=ring)
    assert len(orders([*ring, three])) == 3


def test_a_job_that_an_older_version_started_anew_loses_nothing() -> None:
    """On a machine without its record it has incarnation 0 again, and looks old. Rules spare its newest."""
    repository = Repository.init(MemoryBackend())
    former = [made(-9), made(-8, incarnation=1)]
    anew = [made(-3), made(-2)]
    for commit in (*former, *anew):
        assert repository.add_commit(commit)
    refs = repository.list_snapshots()
    found = apply_retention(load_candidates(repository, refs, pytest.fail), RetentionPolicy(last=1), NOW)
    assert {v.ref: v.reasons for v in found if v.stays} == {
        former[1].ref: ("newest", "last"),
        anew[1].ref: ("newest by its time",),
    }
    repository.commit(job="job", incarnation=0, nodes=[], now=NOW - 100 * HOUR)
    assert possibly_newer(in_order(repository.read_commits(repository.list_snapshots())[0], NOW), NOW) is None


def test_of_very_many_a_take_names_the_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repositories, "MAX_PREDECESSORS", 3)
    repository = Repository.init(MemoryBackend())
    refs = [repository.commit(job="job", incarnation=0, nodes=[], now=NOW - n * HOUR).ref for n in range(9)]
    assert repository.history("job") == refs
    assert repository.read_commit(refs[-1]).before == tuple(ref.snapshot for ref in refs[-4:-1])


def test_jobs_beside_each_other() -> None:
    a = [made(-5, job="a"), made(-4, job="a")]
    a.append(made(-9, job="a", before=a))
    b = [made(-7, job="b"), made(-1, job="b")]
    assert timeline(in_order([*a, *b], NOW)) == [b[0], *a, b[1]]


def test_clocks_that_disagree_are_told() -> None:
    first = made(-2)
    second = made(-5, before=[first])
    third = made(8000, before=[first, second])
    other = made(-9, job="other")
    told = clock_notes(in_order([first, second, third, other], NOW), NOW)
    assert len(told) == 2
    assert second.snapshot in told[0]
    assert first.snapshot in told[0]
    assert "in the future" in told[1]
    assert third.snapshot in told[1]


def test_a_damaged_snapshot_keeps_its_place_within_a_second():
    first = made(0.1 / 3600)
    second = replace(made(0.6 / 3600, before=[first]), snapshot=first.snapshot[:-1] + "f")
    for damaged, whole in ((first, second), (second, first)):
        ordered = orders([whole, placeholder_commit(damaged.ref, [whole])])
        assert [commit.ref for commit in ordered] == [first.ref, second.ref]
