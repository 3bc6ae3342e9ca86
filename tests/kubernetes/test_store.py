"""The cluster's store on a real API server, with the shipped Role."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.records.directory import BusyError, StateDamagedError
from cw_snapshot.coordinator.records.store.interface import (
    ClusterStore,
    ClusterStoreUnreachableError,
    StoreConflictError,
)
from cw_snapshot.coordinator.records.store.kubernetes import holds, objects
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from tests.support.coordinator.contract import SharedStoreContract
from tests.support.engine import eventually
from tests.support.kubernetes.api_server import ApiServer

pytestmark = pytest.mark.slow


@pytest.fixture
def named(server: ApiServer) -> dict[str, Any]:
    return server.new_store()


@pytest.fixture
def namespace(named: dict[str, Any]) -> str:
    return named["kubernetes"]["namespace"]


@pytest.fixture
def settings(server: ApiServer, named: dict[str, Any], tmp_path: Path) -> Settings:
    return server.settings(tmp_path, named)


@pytest.fixture
def other(server: ApiServer, namespace: str) -> KubernetesStore:
    """The store of another process, which has seen nothing yet."""
    return KubernetesStore(replace(server.agent), namespace)


def leases_path(namespace: str) -> str:
    return f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"


class FaultyApi:
    """Passes calls on. The next one with a method in `faults` gets no answer; that fault is called instead,
    with a function that sends the request.
    """

    def __init__(self, api: KubernetesApi) -> None:
        self.host, self._api, self.faults, self.methods = api.host, api, {}, []

    def call(self, method: str, *arguments: Any, **query: str) -> Any:
        self.methods.append(method)
        if not self.faults.get(method):
            return self._api.call(method, *arguments, **query)
        self.faults[method].pop()(lambda: self._api.call(method, *arguments, **query))
        raise KubernetesApiError(host=self.host, path="", why="connection reset")


def answer_lost(send: Any) -> None:
    send()


def request_lost(_: Any) -> None:
    pass


class TestKubernetes(SharedStoreContract):
    def test_a_long_list_comes_in_pages_over_one_connection(
        self, store: KubernetesStore, monkeypatch
    ) -> None:
        monkeypatch.setattr(objects, "PAGE", 20)
        keys = {f"nodes/n{number}.json" for number in range(45)}
        store.put(f"{'long/' * 100}a.json", {}, None)
        ((_, connection),) = store.api._idle
        for key in keys:
            store.put(key, {}, None)
        assert store.list("nodes").keys() == keys
        assert [one for _, one in store.api._idle] == [connection]

    @pytest.mark.parametrize("version", ["", "0", "a digest"])
    def test_no_version_stands_for_any(self, store: ClusterStore, version: str) -> None:
        store.put("a.json", {}, None)
        for document in ({"n": 1}, None):
            with pytest.raises(StoreConflictError):
                store.put("a.json", document, version)

    def test_a_document_damaged_by_hand_hides_no_other(self, store, server, namespace) -> None:
        for key in ("jobs/a.json", "jobs/b.json"):
            store.put(key, {}, None)
        path = f"/api/v1/namespaces/{namespace}/configmaps/{objects.object_name('jobs/a.json')}"
        server.ask("PATCH", path, {"data": None})
        assert [*store.list("jobs")] == ["jobs/b.json"]
        with pytest.raises(StateDamagedError, match="ConfigMap jobs-a-json-") as damaged:
            store.get("jobs/a.json")
        store.put("jobs/a.json", {}, damaged.value.fields["version"])

    @pytest.mark.parametrize("fault", [answer_lost, request_lost])
    def test_a_write_without_an_answer_happens_once(self, store, server, namespace, fault) -> None:
        api = FaultyApi(server.agent)
        ours = KubernetesStore(api, namespace)
        api.faults = {method: [fault] for method in ("POST", "PUT", "DELETE")}
        for _ in range(2):
            ours.update("a.json", lambda old: {"n": old["n"] + 1 if old else 1})
        found = store.get("a.json")
        assert found.document == {"n": 2}
        ours.put("a.json", None, found.version)
        assert store.get("a.json") is None and not any(api.faults.values())

    def test_a_write_that_was_overwritten_unseen_is_no_conflict(self, store, server, namespace) -> None:
        api = FaultyApi(server.agent)
        api.faults["POST"] = [lambda send: (send(), store.update("a.json", lambda old: {"n": old["n"] + 1}))]
        with pytest.raises(ClusterStoreUnreachableError, match="got no answer"):
            KubernetesStore(api, namespace).update("a.json", lambda old: {"n": old["n"] + 1 if old else 1})
        assert store.get("a.json").document == {"n": 2}

    def test_many_holds_have_one_renewal_and_leave_nothing(self, store, server, namespace) -> None:
        api = FaultyApi(server.agent)
        ours = KubernetesStore(api, namespace)
        with ExitStack() as stack:
            for number in range(50):
                stack.enter_context(ours.hold(f"spares/n{number}", "ours"))
            api.methods.clear()
            begun = time.monotonic()
            eventually("it is renewed", lambda: len(api.methods) > 1)
            assert set(api.methods) == {"PATCH"} and len(api.methods) < 2 + (time.monotonic() - begun) / 2
            api.faults["DELETE"] = [request_lost] * 2
            with ours.hold("jobs/a.lock"):
                pass
            eventually("the failed release is repeated", lambda: store.holder("jobs/a.lock") is None)
            assert store.holder("spares/n49") == "ours"
        assert not server.ask("GET", leases_path(namespace))["items"]

    def test_one_look_frees_the_holds_of_all_dead_commands(self, other, server, namespace, start_holder):
        for holder in [start_holder(name) for name in "abc"]:
            holder.kill()
            holder.wait()
        for lease in server.ask("GET", leases_path(namespace))["items"]:
            path = f"{leases_path(namespace)}/{lease['metadata']['name']}"
            server.ask("PATCH", path, {"spec": {"renewTime": "2020-01-01T00:00:00.000000Z"}})
        begun = time.monotonic()
        with other.hold("jobs/a.lock"):
            assert time.monotonic() - begun >= holds.TERM.total_seconds(), "no clock is trusted"
        left = [lease["metadata"]["name"][:6] for lease in server.ask("GET", leases_path(namespace))["items"]]
        assert left == ["jobs-b", "jobs-c"], "no session; Kubernetes' garbage collector does not run here"
        assert other.holder("jobs/b.lock") is None

    def test_a_holder_whose_clock_is_wrong_keeps_its_hold(self, store, other, monkeypatch) -> None:
        right = holds._renewal
        monkeypatch.setattr(holds, "_renewal", lambda: {"renewTime": f"2000{right()['renewTime'][4:]}"})
        with store.hold("jobs/a.lock", "ours") as hold:
            with pytest.raises(BusyError, match="ours"), other.hold("jobs/a.lock"):
                pass
            hold.check()

    def test_an_outage_is_told_soon_and_ends_no_hold(self, store, other, server) -> None:
        with store.hold("jobs/a.lock", "ours") as hold:
            assert other.holder("jobs/a.lock") == "ours"
            with server.away():
                for call in (
                    lambda: other.put("a.json", {}, None),
                    lambda: other.list("jobs"),
                    lambda: other.holder("jobs/a.lock"),
                ):
                    begun = time.monotonic()
                    with pytest.raises(ClusterStoreUnreachableError):
                        call()
                    assert time.monotonic() - begun < 6
            assert other.holder("jobs/a.lock") == "ours"
            hold.check()

    def test_a_missing_role_or_namespace_is_named(self, server: ApiServer) -> None:
        own_settings = KubernetesStore(server.agent, "cw-snapshot")
        with pytest.raises(objects.KubernetesRefusesError, match=r"(?s)403.*forbidden.*store\.yaml"):
            own_settings.put("a.json", {}, None)
        health = KubernetesStore(server.admin, "misspelt").health()
        assert not health.usable and '"misspelt" not found' in health.summary
