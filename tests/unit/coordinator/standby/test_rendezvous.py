from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.coordinator.records.jobs.standbys import Standby, TargetContainer
from cw_snapshot.coordinator.standby.rendezvous import ContainersIncompleteError, gather
from cw_snapshot.snapshot.containers.placeholder import Placeholder


def standby(tree, trees=2, owner="uid:1"):
    return Standby(
        "job", tree, trees, "n1", TargetContainer(Placeholder(1, 1), owner, None), deciding=tree == 0
    )


def test_strangers_do_not_disturb():
    lead, other = standby(0), standby(1)
    assert gather(lead, [standby(0, owner="uid:2"), other, lead]) == [lead, other]


@pytest.mark.parametrize(
    ("others", "why"),
    [
        ([standby(1, owner="uid:2")], "rank 1 has no containers"),
        ([standby(0), standby(1)], "rank 0 has 2 containers"),
        ([standby(1, trees=3)], "rank 1 has --nnodes 3"),
    ],
)
def test_incomplete(others, why):
    with pytest.raises(ContainersIncompleteError) as raised:
        gather(standby(0), [standby(0), *others])
    assert raised.value.evidence == [why]


def test_a_second_standby_of_tree_0_is_a_rival_only_while_it_decides():
    lead, other = standby(0), standby(1)
    assert gather(lead, [replace(standby(0), deciding=False), other, lead]) == [lead, other]


def test_a_spare_gets_only_a_lost_tree_of_a_job_that_it_has_seen():
    lead, other, spare = standby(0), standby(1), replace(standby(2), has_seen_job=True)
    assert gather(lead, [lead, spare], lost=[1]) == [lead, spare]
    assert gather(lead, [lead, spare, other], lost=[1]) == [lead, other]
    for waiting, lost in (([lead, spare], []), ([lead, standby(2)], [1])):
        with pytest.raises(ContainersIncompleteError):
            gather(lead, waiting, lost)
