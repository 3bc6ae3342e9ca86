"""Whether a container with `--stay` stays after its tree has ended."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.cluster.loss.assessment import JobSurvey
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.records.jobs.standbys import Standby, TargetContainer
from cw_snapshot.coordinator.recovery.container_rollback import ContainerSurvey
from cw_snapshot.coordinator.standby.waiting import stay
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from tests.support.coordinator.arbiters import Arbiters, caller_on

OWN = TreeRecord("n1", 0, 0, "ended", 1, standby="7-1", trees=2)
PEER = TreeRecord("n2", 1, 0, "running", standby="8-1", trees=2)


def survey(*seen):
    job = JobSurvey(JobKind.CONTAINERS, 2, seen, hosts_known=True)
    return ContainerSurvey(job, [], [], [], {}, migrating=False, stopped_up_to=-1, unused=1)


WHOLE = survey(OWN, PEER)
DOWN = survey(OWN, TreeRecord("n2", 1, 0, "lost"))
UNHEARD = replace(survey(PEER), silent=["n1"])


@pytest.mark.parametrize(
    ("at_first", "seconds", "stays"),
    [
        pytest.param(WHOLE, 1, True, id="the peer's node notices the loss a moment later"),
        pytest.param(WHOLE, 3, False, id="it has failed by itself"),
        pytest.param(UNHEARD, 20, True, id="its own agent is slow"),
        pytest.param(UNHEARD, 40, False, id="its own agent stays silent"),
        pytest.param(replace(DOWN, stopped_up_to=0), 1, False, id="stopped"),
        pytest.param(survey(OWN, TreeRecord("n2", 1, 0, "ended", 3)), 1, False, id="the peer has failed"),
        pytest.param(survey(OWN, replace(PEER, incarnation=1, restored_from="s")), 1, False, id="replaced"),
    ],
)
def test_it_stays_only_for_a_loss(tmp_path, monkeypatch, at_first, seconds, stays):
    """After `seconds`, the nodes report the loss of rank 1."""
    cluster = Arbiters(monkeypatch)
    changes = cluster.now + seconds
    rollback = SimpleNamespace(survey=lambda: at_first if cluster.now < changes else DOWN)
    monkeypatch.setattr(stay, "_rollback", lambda _: rollback)
    monkeypatch.setattr(stay, "cluster_of", lambda _: cluster)
    record = SimpleNamespace(status=tmp_path / "status", labels={})
    assert stay.reason_to_stay(caller_on("n1"), record) == ("it has lost rank 1" if stays else "")


@pytest.mark.parametrize(("node", "is_own", "acts"), [("n3", False, 1), ("n3", True, 0), ("n4", False, 0)])
def test_of_those_that_are_told_only_the_one_that_may_rescue_acts(monkeypatch, node, is_own, acts):
    target = TargetContainer(Placeholder(7, 1), "", None)
    spares = [Standby("a", 2, 2, "n3", target), Standby("a", 3, 2, "n4", target)]
    summary = stay._summary_of(replace(DOWN, waiting=spares))
    monkeypatch.setattr(stay, "_survey_and_act", MagicMock(return_value=summary))
    caller = caller_on(node)
    caller.stayed = None
    stay._follow(caller, summary, is_own=is_own)
    assert (stay._survey_and_act.call_count, caller.is_first_replacement) == (acts, node == "n3")
