"""The notice that rank 0's agent records if it is faster than the pod's driver."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.coordinator.standby import on_notice
from cw_snapshot.coordinator.standby.unchanged import saver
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
