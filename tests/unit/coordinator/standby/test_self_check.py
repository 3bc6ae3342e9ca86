"""When an agent checks its node, and what it publishes."""

from __future__ import annotations

import os

import pytest

from cw_snapshot.coordinator.config.open_repository import read_key_file
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.unprotected import CANNOT_READ, CANNOT_RESTORE, read_node_faults
from cw_snapshot.coordinator.standby.unchanged import self_check
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository


def test_a_repeated_failure_is_published_until_the_check_passes(tmp_path, monkeypatch):
    failures = {CANNOT_RESTORE: "no criu", CANNOT_READ: "no key"}
    checked = []
    monkeypatch.setattr(
        self_check, "failure_of", lambda code, _: checked.append(code) or failures.get(code, "")
    )
    check = self_check.NodeSelfCheck("n1", Settings(tmp_path))

    def published():
        wait = check.check()
        return [fault.code for fault in read_node_faults(open_store(Settings(tmp_path))).values()], wait <= 60

    assert published() == ([], True)
    assert published() == ([CANNOT_RESTORE], True)
    del failures[CANNOT_RESTORE]
    assert published() == ([CANNOT_READ], True)
    failures.clear()
    checked.clear()
    assert published() == ([], False)
    assert checked == [CANNOT_READ], "one restore is enough"


@pytest.mark.merge
def test_the_repository_is_opened_with_the_nodes_own_key(tmp_path):
    key = tmp_path / "key"
    key.write_bytes(os.urandom(32))
    key.chmod(0o600)
    repository = str(tmp_path / "repository")
    assert "repository" in self_check.failure_of(CANNOT_READ, Settings(tmp_path, repository))
    (tmp_path / "repository").mkdir()
    Repository.init(open_backend(repository), keys=[read_key_file(key)])
    assert "encrypted" in self_check.failure_of(CANNOT_READ, Settings(tmp_path, repository))
    assert self_check.failure_of(CANNOT_READ, Settings(tmp_path, repository, key_file=key)) == ""
