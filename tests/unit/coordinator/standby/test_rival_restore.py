"""A restarted container must not fence the lease that a rival's restore has just got."""

from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.protocol.wire.agent_pb2 import NodeFacts
from cw_snapshot.coordinator.records.operation_records import JobBeingRestoredError
from cw_snapshot.coordinator.standby import peers


def test_it_waits_until_the_restore_has_ended(monkeypatch):
    answers = {"n1": NodeFacts(), "n2": NodeFacts(restores=["rival"])}
    monkeypatch.setattr(peers, "cluster_of", lambda _: Mock(nodes=answers))
    monkeypatch.setattr(peers, "describe_nodes_patiently", lambda *_: (answers, None))
    monkeypatch.setattr(peers, "RestartProof", Mock())
    caller = Mock(job="j", node="n1")
    with pytest.raises(JobBeingRestoredError, match="rival"):
        peers.find_remote_standbys(caller, Mock(), lease=Mock())
    answers["n2"] = NodeFacts()
    assert peers.find_remote_standbys(caller, Mock(), lease=Mock()) == ([], [])
