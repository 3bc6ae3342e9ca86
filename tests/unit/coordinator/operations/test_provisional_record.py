"""What a failed restore leaves of its record and its lease."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.operations.failures import RestoreAbortedError
from cw_snapshot.coordinator.operations.incarnations import provisional_record
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.store.interface import HoldLostError

OLD = ClusterJob("job", 0, ["a"], [], "2001")


@pytest.mark.parametrize("can_write", [True, False])
def test_the_lease_is_withdrawn_only_with_the_record(tmp_path, monkeypatch, can_write):
    jobs = ClusterJobStore(tmp_path)
    withdraw = Mock()

    def fail():
        if not can_write:
            monkeypatch.setattr(jobs, "_change", Mock(side_effect=HoldLostError(key="job")))
        raise RestoreAbortedError(cause="a node has died")

    recorded = provisional_record(jobs, replace(OLD, incarnation=1), OLD, [withdraw], due=True)
    with pytest.raises(RestoreAbortedError), recorded:
        fail()
    assert (jobs.find("job") == OLD, withdraw.called) == (can_write, can_write)
