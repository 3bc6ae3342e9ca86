"""What the store makes of odd answers. tests/kubernetes/test_store.py runs it on a real API server."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.config.cluster_file import KubernetesConfig
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.records.store.kubernetes.objects import object_name
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore


@settings(max_examples=100, derandomize=True, deadline=None)
@given(key=st.text(max_size=300))
@example(key="\u0130/" * 200)
def test_any_key_has_a_legal_name_of_its_own(key: str) -> None:
    assert re.fullmatch(r"[a-z0-9][a-z0-9-]{0,251}[a-z0-9]", object_name(key))
    assert len({object_name(one) for one in (f"{key}A", f"{key}a", f"{key}_a", f"{key}.a")}) == 4


_KEYS = st.sampled_from(["name", "uid", "resourceVersion", "annotations", "document.json", "continue"])
_JSON = st.recursive(
    st.none() | st.integers() | st.text(max_size=3),
    lambda inner: st.lists(inner) | st.dictionaries(_KEYS, inner),
    max_leaves=6,
)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(part=_JSON)
@example(part={"cw-snapshot/key": 1})
def test_any_answer_is_parsed_or_refused(part: Any) -> None:
    about = {"name": "a", "uid": "b", "resourceVersion": "1"}
    for one in (part, {"metadata": about, "data": part}, {"metadata": about | {"annotations": part}}):
        for answer in (one, {"metadata": {}, "items": [one]}):
            store = KubernetesStore(Mock(call=Mock(return_value=(200, answer))), "ours")
            with suppress(ClusterStoreUnreachableError, StateDamagedError):
                store.get("a.json")
            with suppress(ClusterStoreUnreachableError):
                assert store.list("") == {}


def test_another_servers_404_is_not_a_missing_document(api: KubernetesApi) -> None:
    with pytest.raises(ClusterStoreUnreachableError, match="404 Not Found"):
        KubernetesStore(api, "ours").get("a.json")


def test_a_busy_server_is_asked_again() -> None:
    answers = [(429, {}), (500, {}), (404, {"kind": "Status"})]
    assert KubernetesStore(Mock(call=Mock(side_effect=answers)), "ours").get("a.json") is None


def test_a_missing_token_or_server_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    api = KubernetesApi("127.0.0.1", 1, tmp_path / "ca.pem", tmp_path / "token", timedelta(seconds=1))
    assert str(tmp_path / "token") in KubernetesStore(api, "ours").health().summary
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(ClusterStoreUnreachableError, match="add `server`"):
        KubernetesStore.of(KubernetesConfig("ours"))
