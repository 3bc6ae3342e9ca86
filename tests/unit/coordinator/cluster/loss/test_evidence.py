"""What the marks and Kubernetes add to a survey."""

from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.cluster.loss import evidence
from cw_snapshot.coordinator.cluster.loss.assessment import JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind, SilentNode
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.coordinator.schedulers.kubernetes import dead_nodes
from cw_snapshot.coordinator.schedulers.node_state_files import NodeStateFiles
from cw_snapshot.errors import UsageError

UNREADABLE = UsageError(what="unreadable")


def test_an_unreadable_mark_is_a_warning_and_cancels_no_other(monkeypatch):
    members = Mock(**{"marks.is_off.side_effect": [UNREADABLE, True, False], "marks.may_have_files": list})
    monkeypatch.setattr(evidence.Membership, "of", Mock(side_effect=[members, UNREADABLE]))
    monkeypatch.setattr(evidence, "warn_once", Mock())
    assert [evidence.marked_off(Mock(), "abc") for _ in range(2)] == [{"b"}, set()]
    assert evidence.warn_once.call_count == 2


def test_of_many_nodes_only_those_with_files_are_looked_up(monkeypatch, tmp_path):
    marks = NodeStateFiles(tmp_path / "states")
    monkeypatch.setattr(evidence.Membership, "of", lambda _: Mock(marks=marks))
    nodes = [f"n{number}.rack" for number in range(40)]
    assert not evidence.marked_off(Mock(), nodes)
    marks.drain("n1.rack", "hot")
    for name in ("n2.rack.off", "n3.rack.fenced", "other.fenced"):
        (marks.folder / name).touch(0o644)
    assert marks.may_have_files(nodes) == nodes[1:4]
    assert evidence.marked_off(Mock(), nodes) == {"n2.rack", "n3.rack"}
    monkeypatch.setattr("pathlib.Path.iterdir", Mock(side_effect=PermissionError))
    assert evidence.marked_off(Mock(), nodes) == {"n2.rack", "n3.rack"}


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
