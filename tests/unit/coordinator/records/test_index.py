"""Ended jobs cost nothing, and a running one is never missing."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from itertools import count
from pathlib import Path

import pytest

from cw_snapshot.cli.manual.known_names import NameKind, known_names
from cw_snapshot.coordinator.cluster.jobs import may_run
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.slurm_allocation import AllocationEndTimes
from cw_snapshot.coordinator.node.agent import Agent
from cw_snapshot.coordinator.policy.jobs import discovery
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.epochs import Epochs
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.index import backfill, entries
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.records.jobs.migration_files import PREPARED_FILE
from cw_snapshot.coordinator.records.jobs.user_view import UserJobRecords, running_jobs_of
from tests.support.coordinator.index import end, on_nodes, record_of
from tests.support.coordinator.jobs import IDLE, cluster

_HOOKS: list[Callable[[str, str], None]] = []


def _audit(event: str, arguments: tuple[object, ...]) -> None:
    if _HOOKS and event.startswith(("open", "os.", "fcntl.")):
        hook = _HOOKS.pop()
        try:
            hook(event, str(arguments[0]))
        finally:
            _HOOKS.append(hook)


@pytest.fixture(scope="module", autouse=True)
def _audited() -> None:
    sys.addaudithook(_audit)


@contextmanager
def before_each_file_call(hook: Callable[[str, str], None]) -> Iterator[None]:
    _HOOKS.append(hook)
    try:
        yield
    finally:
        _HOOKS.clear()


def as_a_release(store: JobStore, job: str, *, runs: bool) -> None:
    record = record_of(store, job, runs=runs)
    (store.folder(job) / "job.json").write_text(json.dumps(asdict(record)))


def on_nodes_as_a_release(state: Path, job: ClusterJob) -> None:
    (folder := state / "cluster-jobs").mkdir(exist_ok=True)
    (folder / "draft").write_text(json.dumps(asdict(job)))
    (folder / "draft").replace(folder / f"{job.id}.json")


def running(store: JobStore) -> list[str]:
    return [view.record.id for view in store.all_running(pytest.fail)]


def test_ended_jobs_are_read_once(tmp_path: Path) -> None:
    def calls(state: Path, ended: int) -> list[tuple[str, str]]:
        for name, runs in {"runs": True, **{f"ended-{n}": False for n in range(ended)}}.items():
            as_a_release(JobStore(state), name, runs=runs)
            as_a_release(tree_store(state, 3), f"tree-{name}", runs=runs)
            on_nodes_as_a_release(state, on_nodes(f"tree-{name}", stopped=not runs))
        agent, seen = Agent("n1", Settings(state)), list[tuple[str, str]]()

        def read() -> None:
            assert [
                job.id
                for job in discovery.running_jobs(Settings(state), Instant.now(), print, AllocationEndTimes())
            ] == ["runs"]
            assert [job.id for job in discovery.healable_jobs(Settings(state), {})] == ["tree-runs"]
            assert agent.describe(wire.DescribeRequest(job="runs")).running_jobs == ["runs", "tree-runs"]
            assert running(UserJobRecords(state, 0)) == ["runs"]
            assert running_jobs_of(state, "uid:0") == {"runs", "tree-runs"}
            assert not agent.moves.is_prepared("move")

        read()
        with ClusterJobStore(state).lock("tree-runs"):  # our own changes cause no search
            ClusterJobStore(state).save(on_nodes("tree-runs", lease=5))
        with before_each_file_call(lambda *call: seen.append(call)):
            read()
        return [(event, path.removeprefix(str(state))) for event, path in seen if path.startswith(str(state))]

    few, many = calls(tmp_path / "few", 0), calls(tmp_path / "many", 30)
    assert sorted(many) == sorted(few)
    listed = {path for event, path in many if event in ("os.listdir", "os.scandir")}
    assert "/running/jobs" in listed
    assert not listed & {"/jobs", "/cluster-jobs", "/trees/3/jobs"}


def test_a_start_and_a_reader_meet_at_every_instant(tmp_path: Path) -> None:
    """What a reader finds at an instant is also what a kill at that instant leaves."""
    store, numbers = JobStore(tmp_path), count()
    store.save(record_of(store, "job", runs=False, incarnation=next(numbers)))

    def agree(*_: str) -> None:
        assert running(store) == ["job"] * store.find("job").runs

    record = record_of(store, "job", runs=True, incarnation=next(numbers))
    with before_each_file_call(agree):
        store.save(record)
    assert running(store) == ["job"]
    for instant in range(100):
        end(record)
        running(store)
        store.save(record)  # one entry, for the reader to drop
        record, calls = record_of(store, "job", runs=True, incarnation=next(numbers)), count()
        with before_each_file_call(lambda *_: store.save(record) if next(calls) == instant else None):  # noqa: B023
            running(store)
        if store.find("job").record != record:
            break
        assert running(store) == ["job"], instant
    assert 5 < instant < 99
    assert store.index.entries() == {}


def test_a_search_that_is_cut_short_or_can_not_write(tmp_path: Path) -> None:
    store = JobStore(tmp_path)
    for name in ("a", "b", "ended"):
        as_a_release(store, name, runs=name != "ended")

    def fail(event: str, path: str, error: BaseException, calls: Iterator[int], instant: int) -> None:
        if event == "os.rename" and next(calls) >= instant:
            raise error

    for instant in range(3):
        for error in (KeyboardInterrupt(), OSError("the disk is full")):
            calls = count()
            with before_each_file_call(lambda *call: fail(*call, error, calls, instant)):  # noqa: B023
                if isinstance(error, OSError):
                    assert running(store) == ["a", "b"]
                else:
                    with pytest.raises(KeyboardInterrupt):
                        running(store)
            assert running(store) == ["a", "b"]
            shutil.rmtree(tmp_path / "running")


def test_what_leaves_the_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = tree_store(tmp_path, 0)
    for name in ("ended", "removed", "parked"):
        store.save(record_of(store, name, runs=False))
    store.save(replace(record_of(store, "rebooted", runs=True), boot="earlier"))
    store.save(replace(record_of(store, "unseen", runs=True), space=1))
    shutil.rmtree(store.folder("removed"))
    (store.folder("parked") / PREPARED_FILE).write_text('{"operation": "move"}')
    assert running(store) == []
    assert sorted(store.index.entries()) == ["parked", "unseen"]
    assert Agent("n1", Settings(tmp_path)).moves.is_prepared("move")

    # Without any reader, too.
    store = JobStore(tmp_path)
    for module in (entries, backfill):
        monkeypatch.setattr(module, "RECENT", 3)
    for number in range(12):
        store.next_incarnation(f"job-{number}")
        store.save(record_of(store, f"job-{number}", runs=False))
    assert list(store.index.entries()) == ["job-11"]
    assert 3 < len(store.index.recent()) <= 7
    monkeypatch.undo()
    assert len(known_names(NameKind.JOB, {"state_dir": str(tmp_path)})) == 12


def test_a_job_on_nodes_leaves_when_all_say_that_it_has_ended(tmp_path: Path) -> None:
    jobs, job = ClusterJobStore(tmp_path), on_nodes("job")
    nodes = cluster(n1=IDLE, n2=None)
    jobs.save(job)
    nodes.nodes["n1"].job = lambda *_: wire.JobFacts(state=wire.JobFacts.ENDED)
    may_run(jobs, job, nodes, print)
    assert jobs.active() == [job], "n2 is silent"
    nodes.nodes["n2"].job = nodes.nodes["n1"].job
    with jobs.lock("job"):
        may_run(jobs, job, nodes, print)
    assert jobs.active() == [job], "its trees may be about to start"
    may_run(jobs, job, nodes, print)
    assert jobs.active() == []
    assert [one.id for one in discovery.healable_jobs(Settings(tmp_path), {}, ["job"])] == ["job"]


@pytest.mark.parametrize(
    ("file", "text"),
    [("job.json", "{"), ("job.json", "[" * 10**5), ("0/status.json", "7"), ("0/status.json", "{}")]
    + [("job.json", wrong) for wrong in ({"status": 5}, {"labels": []}, {"command": [1]}, {"ends": "soon"})],
    ids=count(),
)
def test_a_damaged_record_fails_its_job_alone(tmp_path: Path, file: str, text: str | dict) -> None:
    store, told = JobStore(tmp_path), list[str]()
    store.save(record_of(store, "good", runs=True, owner="uid:1"))
    store.save(record := record_of(store, "bad", runs=True, owner="uid:2"))
    (store.folder("bad") / file).write_text(
        text if isinstance(text, str) else json.dumps(asdict(record) | text)
    )
    assert [view.record.id for view in store.all_running(told.append)] == ["good"]
    assert [line.partition(":")[0] for line in told] == ["job bad"]
    assert (running(UserJobRecords(tmp_path, 2)), running(UserJobRecords(tmp_path, 1))) == ([], ["good"])
    assert sorted(store.index.entries()) == ["bad", "good"]
    agent = Agent("n1", Settings(tmp_path))
    assert agent.describe(wire.DescribeRequest(job="good")).running_jobs == ["good"]
    with pytest.raises(StateDamagedError):
        agent.describe(wire.DescribeRequest(job="bad"))


def test_a_forgotten_epoch_still_comes_too_late(tmp_path: Path) -> None:
    (path := tmp_path / "epochs.json").write_text(json.dumps({f"job-{n}/0": n for n in range(1, 2000)}))
    Agent("n1", Settings(tmp_path))
    assert len(json.loads(path.read_text())) < 300
    epochs = Epochs(path)
    assert not epochs.begin("job-7/0", 7)
    assert epochs.begin("job-7/0", epochs.newest_of_trees("job-7") + 1)
    assert epochs.begin("new/0", 2000)
    assert len(json.loads(path.read_text())) < 300


@pytest.mark.parametrize("content", ['{"job/1": "seven"}', '{"job/1": null}', "[1]"])
def test_a_damaged_file_of_epochs_is_named(tmp_path: Path, content: str) -> None:
    path = tmp_path / "epochs.json"
    path.write_text(content)
    epochs = Epochs(path)
    epochs.trim()  # an agent still starts
    for use in (epochs.newest, epochs.newest_of_trees, epochs.next):
        with pytest.raises(StateDamagedError, match=r"epochs\.json"):
            use("job")
