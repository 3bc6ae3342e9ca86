"""The record of the probes that are always on."""

from unittest import mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.fabric import run
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.errors import UsageError


def test_a_failed_start_keeps_why_the_old_run_left_out_a_node(tmp_path, monkeypatch):
    connected = mock.MagicMock()
    connected().__enter__().start.side_effect = UsageError(what="no NIC")
    monkeypatch.setattr(run, "_connected", connected)
    monkeypatch.setattr(run, "_always_on", lambda _: (["n1", "n2"], {"n2": "it is down"}))
    settings = Settings(state_dir=tmp_path)
    with pytest.raises(UsageError):
        run.turn_on(settings, ["n3"], "", 0)
    record = open_store(settings).get(run.ALWAYS_ON_KEY).document
    assert (record["nodes"], record["left_out"]) == (["n1", "n2"], {"n2": "it is down"})
