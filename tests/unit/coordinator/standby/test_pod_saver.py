"""The notice that rank 0's agent records if it is faster than the pod's driver."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.lifecycle.notice import StopNotice
from cw_snapshot.coordinator.records.directory import make_private_dir
from cw_snapshot.coordinator.records.jobs.standbys import StandbyRegistry
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.coordinator.standby import on_notice, peers
from cw_snapshot.coordinator.standby.unchanged import saver
from cw_snapshot.snapshot.kernel import procfs
from tests.support.kubernetes.table_api import TableApi, evict


@pytest.mark.parametrize(("is_evicted", "grace"), [(True, 330), (False, 15)])
def test_a_handler_gets_the_deadline_of_its_pods_deletion(monkeypatch, tmp_path, is_evicted, grace):
    api = TableApi()
    pod = api.pod("a", api.job(1))
    if is_evicted:
        evict(pod, 1e9)
    notices = []
    monkeypatch.setattr(PodRunDocuments, "of", lambda _: PodRunDocuments(KubernetesStore(api, "ours-runs")))
    monkeypatch.setattr(saver, "pod_has_handler", lambda *_: True)
    monkeypatch.setattr(saver, "send", lambda *_: None)
    monkeypatch.setattr(saver.PodRunSaver, "save", lambda self: notices.append(self._state.notice))
    monkeypatch.setattr(on_notice, "_runs", lambda _: True)
    caller = SimpleNamespace(
        settings=SimpleNamespace(state_dir=tmp_path),
        container=SimpleNamespace(namespace="team", pod="a"),
        request=SimpleNamespace(stop_signal=15, grace=timedelta(seconds=300)),
        connection=None,
        job="team.llama",
        key="",
        tree=0,
    )
    on_notice._handle_wrapped_pod(caller, 1e9, timedelta())
    assert [notice.grace for notice in notices] == [grace]


def test_a_release_ends_the_hold_of_that_pod_only(tmp_path):
    registry = StandbyRegistry(tmp_path)
    make_private_dir(tmp_path / "standbys" / procfs.boot_id())
    assert not registry.release_signal("8-1")
    with registry.holding_signal("8-1") as is_held:
        assert not registry.release_signal("9-1") and is_held()
        assert registry.release_signal("8-1") and not is_held()
    with registry.holding_signal("8-1") as is_held:
        assert is_held(), "a release is not kept for the next notice"


@pytest.mark.parametrize("all_answer", [True, False])
def test_a_saved_run_waits_out_its_limit_only_for_a_silent_node(monkeypatch, all_answer):
    sleeps = []
    monkeypatch.setattr(runtime, "sleep", sleeps.append)
    monkeypatch.setattr(peers, "release_signals", lambda *_: all_answer)
    caller = SimpleNamespace(alone=False, request=SimpleNamespace(stop_signal=0))
    saver.PodRunSaver(caller, StopNotice(0, 0))._deliver_signals(timedelta(hours=1))
    assert (sum(sleeps) < 1) == all_answer
