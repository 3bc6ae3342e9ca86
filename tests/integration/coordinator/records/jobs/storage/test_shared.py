"""Records of jobs in a real etcd, as several machines see them."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from datetime import timedelta
from ipaddress import IPv6Address
from pathlib import Path

import pytest

from cw_snapshot.coordinator.records.directory import BusyError, StateDamagedError
from cw_snapshot.coordinator.records.jobs.cluster import (
    ClusterJob,
    ClusterJobStore,
    JobRecords,
    OpenMigration,
)
from cw_snapshot.coordinator.records.jobs.user_view import JobIdTakenError, UserJobRecords
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.records.store.etcd.store import EtcdStore
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError, HoldLostError
from tests.support.coordinator.index import record_of
from tests.support.engine import eventually
from tests.support.etcd import EmptyEtcd

JOB = ClusterJob("j", 0, ["a"], ["train"], "2026")
MOVE = OpenMigration("move", "j", "b", ["a", "b"], asdict(replace(JOB, nodes=["b"])))


class Machine(EtcdStore):
    """A client with its own state directory, which counts its calls and can lose its holds at once."""

    def __init__(self, etcd: EmptyEtcd, state: Path) -> None:
        super().__init__(etcd.config)
        self.state, self.jobs = state, ClusterJobStore(state, lambda: self)
        self.calls, self.largest = Counter[str](), 0
        self.before: dict[tuple[str, str], Callable[[], object]] = {}
        """What happens, once, before a verb is used on a key that begins so."""
        self._held: list[ExitStack] = []

    def _calling(self, verb: str, key: str) -> None:
        self.calls[verb] += 1
        for when in [when for when in self.before if when[0] == verb and key.startswith(when[1])]:
            self.before.pop(when)()

    def get(self, key):
        self._calling("get", key)
        return super().get(key)

    def put(self, key, document, version):
        self._calling("put", key)
        self.largest = max(self.largest, len(json.dumps(document)))
        return super().put(key, document, version)

    def scan(self, folder):
        for found in super().scan(folder):
            self.calls["listed"] += 1
            yield found

    @contextmanager
    def hold(self, key, who=""):
        with ExitStack() as held:
            self._held.append(held)
            yield held.enter_context(super().hold(key, who))

    def lose_holds(self) -> None:
        while self._held:
            self._held.pop().close()

    def keys(self) -> list[str]:
        folders = ("cluster-jobs", "active-jobs", "job-parts/j.parts", "rebuilt-jobs")
        return [key for folder in folders for key in self.list(folder)]


@pytest.fixture
def a(etcd, tmp_path):
    return Machine(etcd, tmp_path / "a")


@pytest.fixture
def b(etcd, tmp_path):
    return Machine(etcd, tmp_path / "b")


# -- fencing ----------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["lock", "restart_lock"])
def test_a_holder_that_was_replaced_writes_nothing(a, b, kind):
    a.jobs.save(JOB)
    with getattr(a.jobs, kind)("j"):
        a.jobs.save_migration(MOVE)
        with pytest.raises(BusyError), getattr(b.jobs, kind)("j"):
            pass
        a.lose_holds()
        epoch = a.jobs.confirm("j")  # nobody else has had the job yet
        with b.jobs.lock("j"):
            assert b.jobs.epoch("j") > epoch
        before = b.get("cluster-jobs/j.json")
        for write in (
            lambda: a.jobs.save(replace(JOB, incarnation=1)),
            lambda: a.jobs.update(JOB, leaving=["a"]),
            lambda: a.jobs.mark_stop_requested(JOB),
            lambda: a.jobs.record_outcome(MOVE, "went"),
            lambda: a.jobs.save_migration(MOVE),
            lambda: a.jobs.close_migration("j"),
            lambda: a.jobs.confirm("j"),
            lambda: a.jobs.forget("j"),
        ):
            with pytest.raises(HoldLostError):
                write()
        a.jobs.roll_back("j", None)
    assert b.get("cluster-jobs/j.json") == before


def test_a_holder_that_is_replaced_between_its_check_and_its_write(a, b):
    def take_over():
        a.lose_holds()
        with b.jobs.lock("j"):
            b.jobs.save(replace(JOB, nodes=["b"]))

    with a.jobs.lock("j"):
        a.before["put", "cluster-jobs"] = take_over
        with pytest.raises(HoldLostError):
            a.jobs.save(JOB)
    assert a.jobs.find("j").nodes == ["b"]


def test_a_recovery_outlasts_a_take_but_not_its_own_hold(a, b):
    a.jobs.save(JOB)
    with a.jobs.restart_lock("j"):
        with b.jobs.lock_for_take("j"):
            assert a.jobs.update(JOB, leaving=["a"]).leaving == ["a"]
            assert b.jobs.confirm("j", 1 << 50) > 1 << 50
        with a.jobs.lock("j"):
            assert a.jobs.epoch("j") > 1 << 50
        a.lose_holds()
        with b.jobs.restart_lock("j"):
            pass
        with pytest.raises(HoldLostError), a.jobs.lock("j"):
            pass
    assert not b.jobs.is_changing("j")


@pytest.mark.parametrize("shared", [True, False], ids=["etcd", "directory"])
def test_a_rival_between_a_read_and_its_write_is_not_overwritten(a, b, shared, tmp_path, monkeypatch):
    ours, theirs = (a.jobs, b.jobs) if shared else (ClusterJobStore(tmp_path), ClusterJobStore(tmp_path))
    ours.save(JOB)
    ours.save_migration(MOVE)
    kind = Machine if shared else DirectoryStore
    put = kind.put

    def late(store, key, document, version):
        if key == "cluster-jobs/j.json":
            monkeypatch.setattr(kind, "put", put)
            theirs.mark_stop_requested(JOB)
        return put(store, key, document, version)

    monkeypatch.setattr(kind, "put", late)
    ours.record_outcome(MOVE, "went")
    assert (theirs.find("j").nodes, theirs.find("j").stop_asked) == (["b"], True)


def test_nothing_is_left_of_a_refused_or_removed_job(a, b):
    with a.jobs.lock("j"):
        assert b.jobs.names() == []
    assert a.keys() == []
    a.jobs.save(replace(JOB, former_addresses=addresses(random.Random(1), 2000)))  # noqa: S311
    assert (len(a.keys()), b.jobs.names()) == (3, ["j"])
    a.put("rebuilt-jobs/j.json", {"incarnation": 0}, None)
    with b.jobs.restart_lock("j"), b.jobs.lock("j"):
        b.jobs.forget("j")
    assert a.keys() == a.jobs.active() == []
    assert not [*(a.state / "last-read").iterdir(), *(b.state / "last-read").iterdir()]


# -- the index --------------------------------------------------------------------------


def test_listing_does_not_grow_with_ended_jobs(a, b):
    a.jobs.save(JOB)
    for number in range(6):
        a.jobs.save(ended := replace(JOB, id=f"ended{number}"))
        (a.jobs.mark_stopped if number % 2 else a.jobs.mark_inactive)(ended)
    assert b.jobs.active() == [JOB]
    assert b.calls == {"listed": 1, "get": 1}
    assert len(b.jobs.names()) == 7
    assert b.jobs.stopped_before("ended1", 1e12) and not b.jobs.stopped_before("ended1", 1e9)
    assert [one.jobs.claim_sweep(timedelta(hours=1)) for one in (a, b)] == [True, False]


@pytest.mark.parametrize("moment", ["the reader deletes", "the writer writes"])
def test_a_job_that_starts_while_it_is_dropped_stays_listed(a, b, moment):
    a.jobs.save(JOB)
    again = replace(JOB, incarnation=1)
    if moment == "the reader deletes":
        b.before["put", "active-jobs"] = lambda: a.jobs.save(again)
        b.jobs.mark_inactive(JOB)
    else:
        a.before["put", "cluster-jobs"] = lambda: b.jobs.mark_inactive(JOB)
        a.jobs.save(again)
    assert not (a.before or b.before)
    assert b.jobs.active() == [again]


def test_a_damaged_record_hides_no_other(a, b):
    a.jobs.save(JOB)
    a.jobs.save(replace(JOB, id="odd.json", former_addresses=addresses(random.Random(1), 2000)))  # noqa: S311
    ((key, part),) = a.list("job-parts/odd.json.parts").items()
    a.put(key, None, part.version)
    said = []
    assert b.jobs.active(said.append) == [JOB]
    assert "is missing" in said[0] and "odd.json" in b.jobs.listed()
    with pytest.raises(StateDamagedError):
        b.jobs.find("odd.json")


def test_a_user_neither_sees_nor_fences_another_owners_job(a, etcd, tmp_path):
    a.jobs.save(theirs := replace(JOB, owner="uid:1001"))
    ours = UserJobRecords(tmp_path / "user", 1002, etcd.settings(tmp_path / "user")).cluster
    ours.save(own := replace(JOB, id="own", owner="uid:1002"))
    before = a.get("cluster-jobs/j.json")
    assert (ours.find("j"), ours.names(), ours.active()) == (None, ["own"], [own])
    for attempt in (lambda: ours.lock("j"), lambda: ours.lock_for_take("j"), lambda: ours.save(JOB)):
        with pytest.raises(JobIdTakenError):
            attempt()
    ours.mark_stop_requested(theirs)
    ours.roll_back("j", None)
    assert (a.get("cluster-jobs/j.json"), a.jobs.active()) == (before, [theirs, own])


# -- size -------------------------------------------------------------------------------


def addresses(dice: random.Random, count: int) -> dict[str, str]:
    """Addresses that compress as badly as SLAAC's."""
    return {str(IPv6Address(0xFD00 << 112 | dice.getrandbits(64))): "fd00::1" for _ in range(count)}


def restored(nics: int, restores: int) -> Iterator[ClusterJob]:
    """The records of a job of 2,048 nodes that gets new ones at each restore."""
    dice, former = random.Random(2026), list[str]()  # noqa: S311
    now = list(addresses(dice, 2048 * nics))
    for number in range(1, restores + 1):
        former, now = former + now, list(addresses(dice, len(now)))
        nodes = [f"gpu-{number}-{node}.cluster.example.org" for node in range(2048)]
        yield replace(
            JOB,
            incarnation=number,
            nodes=nodes,
            former_addresses=dict(zip(former, now * number, strict=True)),
        )


@pytest.mark.slow
@pytest.mark.parametrize("restores", [4, pytest.param(100, marks=pytest.mark.slow)])
def test_a_record_of_2048_nodes_fits_after_many_restores(a, b, restores):
    for job in restored(8, restores):
        if job.incarnation <= 10 or job.incarnation > restores - 2:
            a.jobs.save(job)
    assert b.jobs.find("j") == job
    parts = b.list("job-parts/j.parts")
    named = b.get("cluster-jobs/j.json").document["parts"]["record"]
    assert len(parts) == sum(map(len, named.values())) > 2
    assert a.largest < 720_000
    print(f"{len(parts)} parts, {sum(len(one.document['zstd']) for one in parts.values())} bytes")
    a.calls.clear()
    with a.jobs.lock("j"):
        assert a.jobs.find("j") == job
    assert a.calls == {"get": 2, "put": 1}, "a take moves no part"


@pytest.mark.parametrize(("size", "expected_pages"), [(10, [16, 14]), (700_000, [16, 6, 6, 2])])
def test_large_documents_are_listed_in_short_pages(a, monkeypatch, size, expected_pages):
    for number in range(30):
        a.put(f"folder/{number}.json", {"text": "x" * size}, None)
    pages = []
    read_range = a._keys._range

    async def counted(request):
        page = await read_range(request)
        pages.append(len(page.entries))
        return page

    monkeypatch.setattr(a._keys, "_range", counted)
    assert len(a.list("folder")) == 30
    assert pages == expected_pages


def test_parts_outlive_neither_their_record_nor_a_dead_writer(a, b):
    dice = random.Random(3)  # noqa: S311
    first, second, third = (replace(JOB, former_addresses=addresses(dice, 2000)) for _ in range(3))
    a.jobs.save(first)
    b.before["get", "job-parts"] = lambda: a.jobs.save(second)
    assert b.jobs.find("j") == second, "a reader whose parts are deleted reads again"
    b.before["put", "cluster-jobs"] = lambda: a.jobs.save(
        first
    )  # which deletes the part that b has just written
    b.jobs.save(third)
    assert a.jobs.find("j") == third
    b.before["put", "cluster-jobs"] = lambda: 1 / 0
    with pytest.raises(ZeroDivisionError):
        b.jobs.save(second)
    assert len(a.list("job-parts/j.parts")) == 2
    a.jobs.save(JOB)
    assert a.list("job-parts/j.parts") == {}


# -- outages ----------------------------------------------------------------------------


@pytest.mark.slow
def test_while_the_store_is_away(a, b, etcd):
    large = replace(JOB, former_addresses=addresses(random.Random(1), 2000))  # noqa: S311
    a.jobs.save(large)
    a.jobs.save(ended := replace(JOB, id="ended"))
    b.jobs.mark_stopped(ended)
    assert a.jobs.active() == [large]
    local = JobRecords(b.state, b.jobs)
    local.save(record_of(local, "here", runs=True))
    local.save(record_of(local, "was-here", runs=False))
    etcd.server.kill()
    b.calls.clear()
    assert (local.on_nodes("here"), b.calls) == (None, {})
    assert local.on_nodes("was-here") is None
    with pytest.raises(ClusterStoreUnreachableError):
        local.on_nodes("j")

    later = Machine(etcd, a.state)
    jobs = later.jobs
    assert (jobs.active(), jobs.find("j"), jobs.names()) == ([large], large, ["j"])
    assert jobs.outage() and jobs.outage("j") and jobs.is_changing("j")
    for refused in (lambda: jobs.save(JOB), lambda: jobs.require_store("j"), jobs.lock("j").__enter__):
        with pytest.raises(ClusterStoreUnreachableError):
            refused()
    with jobs.lock_for_take("j"), pytest.raises(BusyError), a.jobs.lock_for_take("j"):
        pass
    assert not later.calls, "after one failure, nothing waits for the store again"
    assert not (a.state / "cluster-jobs").exists()
    etcd.server.revive()
    eventually("it is asked again", lambda: jobs.find("j") and not jobs.outage("j"), pause=0.2)


def test_the_final_form_of_a_migration_reaches_the_store_or_stays_here(a, b):
    final = replace(MOVE, after={**MOVE.after, "redirects": [["tcp", "10.0.0.1", 80, "10.0.0.2"]]})
    a.jobs.save(JOB)
    a.jobs.save_migration(MOVE)
    a.jobs.revise_migration(final)
    eventually("it arrives", lambda: b.jobs.open_migration("j").after["redirects"])
    b.jobs.save_migration(MOVE)  # as if it had not
    assert a.jobs.open_migration("j").after["redirects"]
    b.jobs.save_migration(replace(MOVE, operation="next"))
    assert not a.jobs.open_migration("j").after["redirects"]
