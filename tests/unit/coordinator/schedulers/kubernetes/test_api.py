from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.schedulers.kubernetes.peers import addresses_of
from cw_snapshot.coordinator.schedulers.kubernetes.pods import PodInfo
from cw_snapshot.lab import certificates


def test_each_call_reads_the_token(api: KubernetesApi, answers: dict[str, Any]) -> None:
    answers["/a"] = {"b": 1}
    assert (api.get("/a", dict), api.get("/missing", dict)) == ({"b": 1}, None)
    api.token_file.write_text("rotated")
    with pytest.raises(KubernetesApiError, match="401 Unauthorized"):
        api.get("/a", dict)


def test_a_server_of_another_authority_is_refused(api: KubernetesApi, tmp_path: Path) -> None:
    certificates.write_certificates("other", {}, tmp_path / "other")
    (tmp_path / "other/ca.pem").replace(api.authority)
    with pytest.raises(KubernetesApiError, match="CERTIFICATE_VERIFY_FAILED"):
        api.get("/a", dict)


@pytest.mark.parametrize(
    ("answer", "why"), [(403, "403 Forbidden"), (302, "302 Found"), (b"<p>", "unexpected")]
)
def test_bad_answers_are_named(api: KubernetesApi, answers: dict[str, Any], answer: Any, why: str) -> None:
    answers["/a"] = answer
    with pytest.raises(KubernetesApiError, match=f"/a: {why}"):
        api.get("/a", dict)


def test_a_dripping_answer_meets_the_deadline(api: KubernetesApi, answers: dict[str, Any]) -> None:
    answers["/a"] = ...
    with pytest.raises(KubernetesApiError, match=r"no complete answer|timed out"):
        replace(api, limit=timedelta(seconds=0.3)).get("/a", dict)


def test_a_watch_returns_at_the_first_event(api: KubernetesApi, answers: dict[str, Any]) -> None:
    answers["/a"] = ...
    api.wait_for_change("/a", "1", timedelta(hours=1))


_KEYS = st.sampled_from(["labels", "ownerReferences", "tolerations", "endpoints", "addresses", "kind", "key"])
_JSON = st.recursive(
    st.none() | st.integers() | st.text(max_size=3),
    lambda inner: st.lists(inner) | st.dictionaries(_KEYS, inner),
    max_leaves=6,
)


@settings(max_examples=40, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(part=_JSON)
def test_any_document_is_parsed_or_refused(api: KubernetesApi, answers: dict[str, Any], part: Any) -> None:
    answers["/a"] = {"metadata": part, "spec": part, "items": [part]}
    for parse in (PodInfo.from_json, addresses_of):
        with suppress(KubernetesApiError):
            api.get("/a", parse)
