"""The store on a real etcd: lost answers, members that die, and errors that name their cause."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import grpc
import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.settings_checks import check_store
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.etcd import client, health, keys
from cw_snapshot.coordinator.records.store.etcd import etcd_subset_pb2 as api
from cw_snapshot.coordinator.records.store.etcd.client import DEADLINE_SECONDS
from cw_snapshot.coordinator.records.store.etcd.store import EtcdStore
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStoreDeniedError,
    ClusterStoreFullError,
    ClusterStoreUnreachableError,
    HoldLostError,
    StoreConflictError,
)
from cw_snapshot.errors import InternalError, LimitError
from cw_snapshot.lab.certificates import write_certificates
from cw_snapshot.lab.etcd import LabEtcd
from cw_snapshot.snapshot.findings import Severity
from tests.support.coordinator.contract import SharedStoreContract
from tests.support.engine import eventually
from tests.support.etcd import EmptyEtcd, running_etcd

KEY = "jobs/a.json"


class TestEtcd(SharedStoreContract):
    @pytest.fixture
    def settings(self, etcd: EmptyEtcd, tmp_path: Path) -> Settings:
        return etcd.settings(tmp_path / "state")


@pytest.fixture
def unhurried(monkeypatch) -> None:
    """Make one attempt at a time, however slow the machine is."""
    monkeypatch.setattr(client, "_HEDGE_SECONDS", 60)
    monkeypatch.setattr(client, "DEADLINE_SECONDS", 60)


def disturb(
    store: EtcdStore, meanwhile: Callable[[], object] = lambda: None, *, arrives: bool = True
) -> list:
    """Lose the answer to the store's next transaction, or with `arrives=False` the request. Return a list
    that gets the request.
    """
    attempt, lost = store._client.attempt, []

    async def disturbed(endpoint, method, request, answer, seconds):
        if method != "KV/Txn" or lost:
            return await attempt(endpoint, method, request, answer, seconds)
        if arrives and not (result := await attempt(endpoint, method, request, answer, seconds)).succeeded:
            return result
        lost.append(request)
        await asyncio.to_thread(meanwhile)
        return "Socket closed"

    store._client.attempt = disturbed
    return lost


def deliver(store: EtcdStore, request: api.Transaction) -> bool:
    return store._client.run(store._client.call("KV/Txn", request, api.TransactionResult)).message.succeeded


def count_up(store: EtcdStore) -> None:
    store.update(KEY, lambda old: {"n": (old["n"] if old else 0) + 1})


@pytest.mark.parametrize("arrives", [True, False])
@pytest.mark.parametrize("before", [0, 1])
@pytest.mark.parametrize("rivals", [0, 3])
@pytest.mark.usefixtures("unhurried")
def test_a_write_without_an_answer_counts_once(
    etcd: EmptyEtcd, arrives: bool, before: int, rivals: int
) -> None:
    store, rival = etcd.store(), etcd.store()
    for _ in range(before):
        count_up(store)
    lost = disturb(store, lambda: [count_up(rival) for _ in range(rivals)], arrives=arrives)
    count_up(store)
    assert not deliver(rival, lost[0])
    assert rival.get(KEY).document == {"n": before + rivals + 1}


@pytest.mark.usefixtures("unhurried")
def test_a_deletion_and_a_hold_without_an_answer_succeed(etcd: EmptyEtcd) -> None:
    store = etcd.store()
    version = store.put(KEY, {}, None)
    lost = disturb(store)
    store.put(KEY, None, version)
    assert lost and store.get(KEY) is None
    lost = disturb(store)
    with store.hold("jobs/a.lock", "we"):
        assert lost and store.holder("jobs/a.lock") == "we"


@pytest.mark.usefixtures("unhurried")
def test_a_request_that_arrives_late_brings_nothing_back(etcd: EmptyEtcd) -> None:
    store = etcd.store()
    late = disturb(store, arrives=False)
    store.put(KEY, None, store.put(KEY, {}, None))
    assert not deliver(store, late[0])
    with store.hold("jobs/other.lock"):  # keeps the lease
        late = disturb(store, arrives=False)
        with store.hold("jobs/a.lock"):
            pass
        assert not deliver(store, late[0])
        assert (store.get(KEY), store.holder("jobs/a.lock")) == (None, None)


@pytest.mark.usefixtures("unhurried")
def test_a_signal_in_the_middle_of_an_acquisition_leaves_no_hold(etcd: EmptyEtcd) -> None:
    store = etcd.store()
    with store.hold("jobs/other.lock"):
        disturb(store, lambda: os.kill(os.getpid(), signal.SIGINT))
        with pytest.raises(KeyboardInterrupt), store.hold("jobs/a.lock"):
            time.sleep(60)
        assert store.holder("jobs/a.lock") is None


def test_all_holds_of_a_process_share_a_lease_and_end_with_it(etcd: EmptyEtcd) -> None:
    store = etcd.store()
    with store.hold("jobs/a.lock") as first, store.hold("spares/n1") as second:
        assert first.lease is second.lease
        etcd.server.control("lease", "revoke", f"{first.lease.id:x}")
        with store.hold("jobs/b.lock") as third:
            third.check()
            for hold in (first, second):
                with pytest.raises(HoldLostError):
                    hold.check()
    assert f"{third.lease.id:x}" not in etcd.server.control("lease", "list")


@pytest.mark.slow
def test_a_hold_that_ended_in_an_outage_is_free_afterwards(etcd: EmptyEtcd) -> None:
    store = etcd.store()
    with store.hold("policy/leader") as kept:
        with store.hold("jobs/a.lock"), store.hold("jobs/b.lock"):
            etcd.server.kill()
            with pytest.raises(ClusterStoreUnreachableError, match=r"(?s)no member answers.*refused"):
                store.get(KEY)
            kept.check()
            assert not store.health().usable
        etcd.server.revive()
        with store.hold("jobs/a.lock"):
            eventually("the other is released", lambda: not store.holder("jobs/b.lock"), pause=0.2)
            assert store.holder("jobs/a.lock") and store.holder("policy/leader")


def test_a_fork_neither_hangs_nor_ends_its_parents_hold(etcd: EmptyEtcd) -> None:
    store, status = etcd.store(), 1
    with store.hold("jobs/a.lock"), warnings.catch_warnings(action="ignore"):
        inner = store.hold("jobs/b.lock")
        inner.__enter__()
        if not (child := os.fork()):
            try:
                signal.alarm(30)
                inner.__exit__(None, None, None)
                store.get(KEY)
            except InternalError:
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        assert store.holder("jobs/b.lock")
        inner.__exit__(None, None, None)


@pytest.mark.usefixtures("unhurried")
def test_a_list_comes_in_pages_and_skips_subfolders(etcd: EmptyEtcd, monkeypatch) -> None:
    store, asked = etcd.store(), []
    wanted = [f"jobs/{name}.json" for name in ("a", "b", "m", "m0", "y", "z")]
    for key in (*wanted, *(f"jobs/m/{number}.json" for number in range(30))):
        store.put(key, {}, None)
    monkeypatch.setattr(keys, "PAGE", 2)
    call = store._client.call
    store._client.call = lambda *arguments: asked.append(arguments) or call(*arguments)
    assert [*store.list("jobs")] == wanted
    assert len(asked) == 4


@pytest.mark.usefixtures("unhurried")
def test_many_keys_are_read_ahead_with_few_requests_and_only_for_the_block(etcd: EmptyEtcd) -> None:
    store, asked = etcd.store(), []
    wanted = [f"jobs/{number}.json" for number in range(300)]
    for key in wanted[::100]:
        store.put(key, {"key": key}, None)
    expected = [store.get(key) for key in wanted]
    call = store._client.call
    store._client.call = lambda *arguments: asked.append(arguments) or call(*arguments)
    with store.reading_ahead(wanted):
        assert [store.get(key) for key in wanted] == expected
        assert len(asked) == 4  # this etcd has refused the first, as too large
        store.put(wanted[1], {}, None)
        with ThreadPoolExecutor(1) as other_thread:
            assert other_thread.submit(store.get, wanted[1]).result()
    assert store.get(wanted[1])


def test_a_full_etcd_still_deletes(tmp_path: Path) -> None:
    with running_etcd(tmp_path, options=("--quota-backend-bytes=1000000",)) as server:
        store = EmptyEtcd.on(server, tmp_path).store()
        version = store.put(KEY, {}, None)
        with pytest.raises(ClusterStoreFullError):
            for number in range(1000):
                store.put(f"large/{number}.json", {"text": "x" * 100_000}, None)
        with pytest.raises(StoreConflictError):
            store.put(KEY, None, str(int(version) + 1))
        assert store.get(KEY)
        store.put(KEY, None, version)
        assert store.get(KEY) is None


def test_a_learners_refusal_is_not_that_of_all_members(etcd: EmptyEtcd) -> None:
    refusal = partial(etcd.store()._client._refusal, grpc.StatusCode.FAILED_PRECONDITION)
    assert refusal("etcdserver: rpc not supported for learner") is None
    assert refusal("etcdserver: authentication is not enabled")


@pytest.mark.parametrize("value", ["", "[]", "{}", '{"schema": "cw-snapshot/etcd-value/2", "document": {}}'])
def test_a_foreign_value_hides_no_other_and_can_be_replaced(etcd: EmptyEtcd, value: str) -> None:
    store = etcd.store()
    store.put("jobs/good.json", {}, None)
    etcd.server.control("put", f"{etcd.config.prefix}/{KEY}", value)
    assert [*store.list("jobs")] == ["jobs/good.json"]
    with pytest.raises(StateDamagedError, match=KEY) as damaged:
        store.get(KEY)
    store.put(KEY, {}, damaged.value.fields["version"])
    with pytest.raises(StoreConflictError):
        store.put(KEY, {}, "a digest of the directory")


def test_no_proxy_is_used(etcd: EmptyEtcd, monkeypatch) -> None:
    for name in ("grpc_proxy", "https_proxy", "http_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    for name in ("no_proxy", "no_grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    assert etcd.store().get(KEY) is None


def test_only_the_coordinators_certificate_may_use_the_prefix(etcd: EmptyEtcd, tmp_path: Path) -> None:
    write_certificates("another", {}, other := tmp_path / "another")

    def using(stem: Path) -> dict[str, Path]:
        return {"certificate": stem.with_suffix(".pem"), "key": stem.with_suffix(".key")}

    cases = [
        (using(etcd.server.certificates / "n1"), "does not accept the certificate"),
        (using(other / "coordinator"), "does not accept the certificate"),
        (using(etcd.server.certificates / "etcd1"), "has no user with the common name"),
        (using(etcd.server.certificates / "stranger"), "has no user with the common name"),
        ({"prefix": "/elsewhere"}, "may read and write /elsewhere/"),
        ({"authority": other / "ca.pem"}, "is not signed by"),
        ({"key": tmp_path / "missing"}, "No such file"),
    ]
    for changes, cause in cases:
        store = EtcdStore(replace(etcd.config, **changes))
        with pytest.raises(ClusterStoreDeniedError, match=cause):
            store.put(KEY, {}, None)
        assert not (found := store.health()).usable and cause in found.summary
    assert etcd.store().get(KEY) is None


def deny(monkeypatch: pytest.MonkeyPatch, *methods: str, silent: bool = False) -> None:
    """Make etcd refuse these calls, as later versions do for all users but root; or not answer them."""
    attempt = client.EtcdClient.attempt

    async def refusing(self: client.EtcdClient, endpoint: str, method: str, *rest):
        if method not in methods:
            return await attempt(self, endpoint, method, *rest)
        if silent:
            return "no answer"
        raise ClusterStoreDeniedError(store="etcd", why="permission denied")

    monkeypatch.setattr(client.EtcdClient, "attempt", refusing)


def test_a_check_that_could_not_be_made_is_a_warning(etcd: EmptyEtcd, monkeypatch) -> None:
    def unchecked() -> list[str]:
        return [line.removeprefix("Not checked: etcd's ").split(",")[0] for line in store.health().warnings]

    store = etcd.store()
    deny(monkeypatch, "Maintenance/Status")
    assert unchecked() == []
    deny(monkeypatch, "Maintenance/Alarm")
    assert unchecked() == ["alarms"]
    deny(monkeypatch, "Cluster/MemberList", silent=True)
    assert unchecked() == ["list of members", "free space", "alarms"]


@pytest.mark.slow
def test_a_small_etcd_without_authentication(tmp_path: Path) -> None:
    options = ["--quota-backend-bytes=2097152", "--max-request-bytes=500000", "--backend-batch-limit=1"]
    with running_etcd(tmp_path, options=options, authentication=False) as server:
        store = EmptyEtcd.on(server, tmp_path).store()
        found = store.health()
        assert found.usable and "of 2 MiB are used" in found.summary
        works, open_to_all = check_store(EmptyEtcd.on(server, tmp_path).settings(tmp_path))
        assert (works.severity, open_to_all.severity) == (Severity.OK, Severity.REFUSAL)
        assert "etcdctl auth enable" in open_to_all.what
        with pytest.raises(LimitError, match="max-request-bytes"):
            store.put(KEY, {"a": "x" * 600_000}, None)

        with pytest.raises(ClusterStoreFullError):
            for number in range(100):
                store.update(KEY, lambda _, number=number: {str(number): "x" * 200_000})
        assert store.get(KEY)
        eventually("the alarm shows", lambda: "NOSPACE" in "".join(store.health().failures), pause=0.2)
        assert not store.health().usable
        with pytest.MonkeyPatch.context() as patch:
            deny(patch, "Maintenance/Status")
            assert "NOSPACE" in "".join(store.health().failures)

        revision = json.loads(server.control("get", "x", "-w", "json"))["header"]["revision"]
        for words in (f"compact --physical {revision}", "defrag --cluster", "alarm disarm"):
            server.control(*words.split())
        store.update(KEY, lambda _: {})


def test_a_history_that_is_never_compacted_is_a_warning(etcd: EmptyEtcd, tmp_path: Path, monkeypatch) -> None:
    store = etcd.store()
    assert store.health().warnings == ()
    monkeypatch.setattr(health, "FIRST_COMPACTION_BY", 1)
    monkeypatch.setattr(health, "LONGEST_HISTORY", 2)
    for _ in range(3):
        count_up(store)
    assert ["--auto-compaction" in line for line in store.health().warnings] == [True]
    etcd.server.control("compact", store.get(KEY).version)
    assert store.health().warnings == ()

    root = {
        name: etcd.server.certificates / f"root.{end}"
        for name, end in (("certificate", "pem"), ("key", "key"))
    }
    found = EtcdStore(replace(etcd.config, **root)).health()
    assert ["Limit its role" in line for line in found.warnings] == [True] and not found.failures


def test_endpoints_of_two_clusters_and_a_nearly_full_database_are_named() -> None:
    found = health.judge(health.EtcdFacts(("a:1", "b:1"), clusters=2, database_bytes=1900 << 20, voters=3))
    assert not found.usable and "1,900 of 2,048 MiB" in found.summary
    assert "different etcd clusters" in found.failures[0]
    assert "2 of etcd's 3 members" in found.warnings[0] and "near its quota" in found.warnings[1]


@pytest.fixture
def three(tmp_path: Path) -> Iterator[EmptyEtcd]:
    with running_etcd(tmp_path, members=3) as server:
        yield EmptyEtcd.on(server, tmp_path)


def leader_of(server: LabEtcd, store: EtcdStore) -> str:
    def named() -> str | None:
        summary = store.health().summary
        return next((one for one, at in server.endpoints.items() if f"leader is {at}" in summary), None)

    return eventually("there is a leader", named, pause=0.2)


@pytest.mark.slow
def test_one_member_may_fail_and_two_may_not(three: EmptyEtcd) -> None:
    store, server = three.store(), three.server
    written: list[int] = []

    def append() -> bool:
        """A busy machine may need more than one deadline for an election."""
        with suppress(ClusterStoreUnreachableError):
            number = time.monotonic_ns()
            store.update(KEY, lambda old: {"all": [*(old["all"] if old else []), number]})
            written.append(number)
            return True
        return False

    with store.hold("policy/leader", "we") as hold:
        for fail in (server.kill, server.pause):
            leader = leader_of(server, store)
            store._client._preferred = [*server.endpoints].index(leader)
            fail(leader)
            eventually("a write succeeds", append)
            if fail == server.kill:
                found = store.health()
                assert found.usable and found.summary.startswith("2 of 3 members answer")
                assert [server.endpoints[leader] in line for line in found.warnings] == [True]
            server.revive()

        server.kill("etcd1", "etcd2")

        def refused() -> bool:
            began = time.monotonic()
            with pytest.raises(ClusterStoreUnreachableError) as error:
                store.get(KEY)
            assert time.monotonic() - began < 3 * DEADLINE_SECONDS
            return "fewer than a majority" in error.value.message

        eventually("the cause is named", refused)
        server.revive()
        eventually("a write succeeds", append)
        hold.check()
        assert store.holder("policy/leader") == "we"
    stored = store.get(KEY)
    assert set(written) <= set(stored.document["all"])
    assert len(set(stored.document["all"])) == len(stored.document["all"])
