"""The failures survived and the hours saved."""

import time

import pytest

from cw_snapshot.coordinator.admin.status.savings import RestartBaseline, add_up
from cw_snapshot.coordinator.records import recovery_history
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.recovery_history import PastRecovery, add_recoveries, read_recoveries
from cw_snapshot.coordinator.records.store.directory import DirectoryStore

DAY = 86400
LARGE = PastRecovery(time.time() - 9 * DAY, "large", nodes=64, gpus=512, worked_seconds=DAY, lost_seconds=600)


def test_the_saving_is_the_baseline_less_the_measured_loss():
    total = add_up([LARGE], RestartBaseline(checkpoint_seconds=3600, restart_seconds=600))
    assert (total.gpu_hours_saved, total.node_hours_saved) == pytest.approx((256, 32))
    assert total.gpu_hours_lost == pytest.approx(512 / 6)


def test_a_young_job_would_have_lost_only_its_work_so_far():
    young = PastRecovery(0, "young", nodes=1, gpus=0, worked_seconds=36, lost_seconds=0)
    total = add_up([young], RestartBaseline(restart_seconds=0))
    assert (total.node_hours_saved, total.has_gpus) == (pytest.approx(0.01), False)


def test_a_recovery_that_was_slower_than_the_baseline_counts_against_the_saving():
    assert add_up([LARGE], RestartBaseline(checkpoint_seconds=60, restart_seconds=60)).gpu_hours_saved < 0


def test_the_history_keeps_the_newest_recoveries_once(tmp_path, monkeypatch):
    monkeypatch.setattr(recovery_history, "KEPT", 2)
    store = DirectoryStore(tmp_path)
    recoveries = [PastRecovery(at, "a", 1, 0, 1, 1) for at in range(3)]
    add_recoveries(store, recoveries[1:])
    add_recoveries(store, recoveries)
    assert read_recoveries(store) == recoveries[1:]


def test_a_damaged_history_is_reported_and_not_replaced(tmp_path):
    store = DirectoryStore(tmp_path)
    store.put(recovery_history.KEY, {"schema": recovery_history.SCHEMA, "recoveries": [{"at": "x"}]}, None)
    with pytest.raises(StateDamagedError):
        add_recoveries(store, [LARGE])
