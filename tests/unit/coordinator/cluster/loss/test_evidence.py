"""What the marks and Kubernetes add to a survey."""

from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.cluster.loss import evidence
from cw_snapshot.coordinator.cluster.loss.assessment import JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind, SilentNode
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.coordinator.schedulers.kubernetes import dead_nodes
from cw_snapshot.errors import UsageError

UNREADABLE = UsageError(what="unreadable")


def test_an_unreadable_mark_is_a_warning_and_cancels_no_other(monkeypatch):
    members = Mock(**{"marks.is_off.side_effect": [UNREADABLE, True, False]})
    monkeypatch.setattr(evidence.Membership, "of", Mock(side_effect=[members, UNREADABLE]))
    monkeypatch.setattr(evidence, "warn_once", Mock())
    assert [evidence.marked_off(Mock(), "abc") for _ in range(2)] == [{"b"}, set()]
    assert evidence.warn_once.call_count == 2


@pytest.mark.parametrize(
    ("kind", "proven", "doubts"), [(JobKind.NEW_PODS, ["b"], 8), (JobKind.NEW_CONTAINERS, [], 0)]
)
def test_kubernetes_is_asked_only_for_pods_and_not_for_long(monkeypatch, kind, proven, doubts):
    monkeypatch.setattr(evidence, "open_store", lambda _: Mock(KubernetesStore, api=None))
    monkeypatch.setattr(dead_nodes, "why_not_dead", lambda _api, node, _awake: "" if node == "b" else "Ready")
    survey = JobSurvey(kind, 2, silent=dict.fromkeys("abcdefghijkl", SilentNode()))
    survey, reasons = evidence.ask_kubernetes(survey, Mock(), ["z"])
    assert (list(assess(survey).proofs), len(reasons)) == (proven, doubts)


def test_an_agent_that_answers_with_an_error_is_not_silent():
    survey = NodeSurvey(0, [], ["busy"], [], {"old": UNREADABLE})
    assert [*map(survey.why_not_idle, ["busy", "off", "old"])] == [
        "runs another job",
        "is off",
        UNREADABLE.message,
    ]
    with pytest.raises(UsageError):
        survey.raise_agent_errors(["busy", "old"])
