"""`status`, `wait` and `abort` reach the operations of another machine through a real etcd."""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.records.operation_records import OperationNotFoundError, summary
from cw_snapshot.coordinator.records.operations import lookup, publisher, shared
from cw_snapshot.coordinator.records.operations.abort import (
    abort_remote_takes_and_migrations,
    request_abort_of,
    wait,
)
from cw_snapshot.coordinator.records.operations.recording import operation
from cw_snapshot.coordinator.records.operations.shared import SharedOperations, shorten
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from tests.support.cli.operations import running
from tests.support.engine import eventually


@pytest.fixture
def elsewhere(etcd, tmp_path, run, monkeypatch):
    """`elsewhere(job)`: an operation of another machine, once `run`'s machine can see it."""
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", str(etcd.cluster_file))
    return lambda job, hears="hears": running(tmp_path / "other", job, hears, etcd.cluster_file)


def listed(run, standing, *words):
    def found():
        return [o for o in run("status", "--json", *words).json["operations"] if o["standing"] == standing]

    return eventually(f"one is {standing}", found, 60)


@pytest.mark.slow
def test_it_is_listed_awaited_and_aborted(run, elsewhere, etcd, state):
    with elsewhere("llama") as (name, command), ThreadPoolExecutor() as pool:
        (found,) = listed(run, "running", "llama")
        assert (found["id"], found["nodes"]) == (name, ["n1", "n2"])
        waits = pool.submit(wait, lookup.locate(etcd.settings(state), name[:-2]))
        done = run("abort", "latest:llama", "--json")
        assert (done.code, done.json["operation"], done.json["outcome"]) == (0, name, "take-aborted")
        assert waits.result(60)["exit_code"] == 4
        assert command.wait(30) != 0
    assert run("wait", name).code == 4
    assert run("abort", name, "--json").json["code"] == "operation-ended"
    assert "take-aborted (4)" in run("status").out


@pytest.mark.slow
def test_a_recovery_interrupts_a_take_that_cleans_up(run, elsewhere, etcd, state):
    with elsewhere("llama", "deaf") as (name, _):
        listed(run, "running", "llama")
        abort_remote_takes_and_migrations(etcd.settings(state), "llama", timedelta(seconds=1))
        done = run("wait", name, "--json")
    assert done.code == 4 and "by a recovery" in done.json["message"]


@pytest.mark.slow
def test_a_recovery_kills_a_take_that_does_not_end(run, elsewhere, etcd, state):
    with elsewhere("llama", "stuck") as (name, command), elsewhere("other") as (_, bystander):
        listed(run, "running", "llama")
        assert abort_remote_takes_and_migrations(etcd.settings(state), "llama", timedelta(seconds=0.1)) == [
            name
        ]
        assert command.wait(30) == -signal.SIGKILL
        assert bystander.poll() is None
        assert [o["id"] for o in listed(run, "died", "llama")] == [name]
    done = run("wait", name, "--json")
    assert (done.code, done.json["code"]) == (4, "operation-silent")


def test_a_save_aborts_a_take_that_is_not_in_the_store(tmp_path):
    """As the regular take of a single pod is not."""
    settings = Settings(tmp_path)
    with running(tmp_path, "llama") as (name, command), running(tmp_path, "other") as (_, bystander):
        request_abort_of(settings, "other", ["migrate"])
        request_abort_of(settings, "llama", ["migrate", "take"])
        assert command.wait(30) != 0
        assert wait(lookup.locate(settings, name))["outcome"] == "take-aborted"
        assert bystander.poll() is None


class Watched(DirectoryStore):
    """A store whose reads can be counted, refused or left unanswered. Every write reads first."""

    reads, away = 0, False

    def __init__(self, folder):
        super().__init__(folder)
        self.answers = threading.Event()
        self.answers.set()

    def get(self, key):
        self.reads += 1
        self.answers.wait()
        if self.away:
            raise ClusterStoreUnreachableError(store="this one", why="it is away")
        return super().get(key)


@pytest.fixture
def store(tmp_path, monkeypatch):
    made = Watched(tmp_path / "store")
    monkeypatch.setattr(SharedOperations, "of", lambda _: SharedOperations(made))
    monkeypatch.setattr(publisher, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(publisher, "_PATIENCE_SECONDS", 60)
    yield made
    made.answers.set()


def test_no_call_begins_in_the_pause(store, state, monkeypatch):
    monkeypatch.setattr(publisher, "_QUIET_SECONDS", 3600)
    looks, phase = [], "preflight"

    def look():
        looks.append((phase, store.reads))
        return looks[-1][0]

    settings = Settings(state_dir=state, max_pause=timedelta(hours=1))
    with operation(settings, "take", "j", {}) as op, publisher.published(settings, op.id, look):
        for phase in ("preflight", "stop", "shadow", "go", "pages"):
            eventually(phase, lambda phase=phase: sum(seen == phase for seen, _ in looks) > 6, 30)
    assert len({reads for seen, reads in looks if seen in ("stop", "shadow", "go")}) == 1
    assert len({reads for seen, reads in looks if seen == "pages"}) > 1


def test_a_long_pause_hears_an_abort(store, state, monkeypatch):
    monkeypatch.setattr(publisher, "_QUIET_SECONDS", 0.05)
    monkeypatch.setattr(publisher._Publisher, "_signal", lambda _, number: sent.append(number))
    settings, sent = Settings(state_dir=state, max_pause=timedelta(hours=1)), []
    with operation(settings, "migrate", "j", {}) as op:
        SharedOperations(store).request_abort(op.id)
        with publisher.published(settings, op.id, lambda: "rebuild"):
            assert eventually("it is told", lambda: sent, 30) == [signal.SIGTERM]


def test_a_store_that_hangs_does_not_hold_up_a_take(store, state, monkeypatch):
    monkeypatch.setattr(publisher, "_PATIENCE_SECONDS", 0.01)
    store.answers.clear()
    with operation(Settings(state_dir=state), "take", "j", {}, nodes=["n1"]) as op:
        eventually("it asks", lambda: store.reads, 30)
    assert summary(op.folder)["standing"] == "ok"


def test_an_outcome_is_published_when_the_store_is_back(store, state, run):
    with operation(Settings(state_dir=state), "take", "j", {}, nodes=["n1"]) as op:
        eventually("it is published", lambda: SharedOperations(store).find(op.id), 30)
        store.away = True
    done = run("status")
    assert (done.code, op.id in done.out) == (0, True)
    assert "only this machine's operations" in done.err
    store.away = False
    assert SharedOperations(store).find(op.id)["standing"] == "died"
    run("status")
    assert SharedOperations(store).find(op.id)["standing"] == "ok"


def test_only_whole_operations_on_nodes_are_published(store, state):
    settings = Settings(state_dir=state)
    with operation(settings, "take", "j", {}):
        pass
    with operation(settings, "take", "j", {}, nodes=["n1"], name="20260102T030405Z-take-00000001.0"):
        pass
    assert (store.reads, store.list("operations")) == (0, {})


def test_users_see_only_their_own(store, state, tmp_path, monkeypatch):
    names = {}
    for owner in ("uid:1000", "uid:1001"):
        with operation(Settings(state_dir=tmp_path / "a"), "take", "j", {"owner": owner}, nodes=["n"]) as op:
            names[owner] = op.id
    monkeypatch.setitem(caller_context.identity, "via", caller_context.SOCKET)
    monkeypatch.setitem(caller_context.identity, "uid", 1000)
    here = Settings(state_dir=state)
    assert [o["id"] for o in lookup.summaries(here, None, pytest.fail)] == [names["uid:1000"]]
    assert lookup.locate(here, "latest:j").name == names["uid:1000"]
    with pytest.raises(OperationNotFoundError) as refused:
        lookup.locate(here, names["uid:1001"])
    assert refused.value.evidence == [names["uid:1000"]]


def test_documents_are_few_and_small(store, state, monkeypatch):
    monkeypatch.setattr(shared, "KEPT", 2)
    nodes, operations = [f"node-{n}" for n in range(2048)], SharedOperations(store)
    with operation(Settings(state_dir=state), "take", "j", {}) as op:
        op.result = {"trees": nodes}
    document = shorten(summary(op.folder) | {"nodes": nodes, "message": "x" * 99999, "evidence": nodes})
    assert len(str(document)) < 2000
    names = [f"{op.id[:8]}T00000{n}Z-take-0000000{n}" for n in range(6)]
    for name, job in zip(names, ("rare", "j", "j", "j", "j", "j"), strict=True):
        operations.save(
            document | {"id": name, "job": job, "standing": "running" if name == names[1] else "ok"}
        )
        operations.request_abort(name)
    with operations.hold(names[1]):
        operations.delete_old()
    assert sorted(operations.all()) == [*names[:2], *names[-2:]]
    assert list(store.list("abort")) == [f"abort/{names[1]}.json"]
