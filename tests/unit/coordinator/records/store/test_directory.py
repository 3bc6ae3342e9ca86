"""The state directory as the store, and which store the settings open."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.cluster_file import ClusterFileError
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.trusted_paths import UntrustedPathError
from cw_snapshot.coordinator.records.directory import (
    BusyError,
    StateDamagedError,
    flocked,
    job_lock,
    write_json,
)
from cw_snapshot.coordinator.records.store import directory
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.records.store.opening import SHARED_MARK, open_store
from tests.support.coordinator.contract import StoreContract


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return Settings(state_dir=tmp_path / "state")


class TestDirectory(StoreContract):
    pass


def test_files_are_those_of_earlier_releases(settings: Settings, tmp_path: Path) -> None:
    store, document = open_store(settings), {"id": "a", "nodes": ["n1"]}
    store.put("policy/jobs/a.json", document, None)
    path = settings.state_dir / "policy/jobs/a.json"
    write_json(tmp_path / "a.json", document)
    assert path.read_bytes() == (tmp_path / "a.json").read_bytes()
    assert os.listdir(path.parent) == ["a.json"]
    modes = [one.stat().st_mode & 0o777 for one in (path, *path.parents[:3])]
    assert modes == [0o600, 0o700, 0o700, 0o700]


def test_a_hold_is_a_lock_that_names_its_holder(settings: Settings) -> None:
    store, path = open_store(settings), settings.state_dir / "cluster-jobs/a.lock"
    with job_lock(path, "a"):
        assert f"pid {os.getpid()}" in store.holder("cluster-jobs/a.lock")
        with pytest.raises(BusyError, match=f"pid {os.getpid()}"), store.hold("cluster-jobs/a.lock"):
            pass
    with store.hold("cluster-jobs/a.lock"):
        with pytest.raises(BusyError), job_lock(path, "a"):
            pass
        store.forget_hold("cluster-jobs/a.lock")
    assert not path.exists()


@pytest.mark.parametrize("content", [b"", b"[]", b"{", b"\xff"])
def test_a_damaged_document_hides_no_other_and_can_be_replaced(settings: Settings, content: bytes) -> None:
    store = open_store(settings)
    store.put("jobs/good.json", {}, None)
    (settings.state_dir / "jobs/bad.json").write_bytes(content)
    assert [*store.list("jobs")] == ["jobs/good.json"]
    with pytest.raises(StateDamagedError, match=r"bad\.json") as damaged:
        store.get("jobs/bad.json")
    store.put("jobs/bad.json", {}, damaged.value.fields["version"])
    assert len(store.list("jobs")) == 2


def test_a_writer_that_hangs_is_not_waited_for_without_end(settings: Settings, monkeypatch) -> None:
    store = open_store(settings)
    version = store.put("jobs/a.json", {}, None)
    monkeypatch.setattr(directory, "_LOCK_SECONDS", 0.05)
    with flocked(settings.state_dir / "jobs", fcntl.LOCK_EX), pytest.raises(ClusterStoreUnreachableError):
        store.put("jobs/a.json", {"n": 1}, version)
    assert os.listdir(settings.state_dir / "jobs") == ["a.json"]


def test_a_broken_cluster_file_gives_the_directory_only_if_it_can_name_no_store(settings: Settings) -> None:
    settings.state_dir.mkdir()
    settings = replace(settings, cluster=settings.state_dir.with_name("cluster.json"))
    assert not open_store(settings).shared
    settings.cluster.write_text('{"nodes": ')
    assert not open_store(settings).shared
    settings.cluster.write_text('{"store": ')
    with pytest.raises(ClusterFileError):
        open_store(settings)
    settings.cluster.unlink()
    (settings.state_dir / SHARED_MARK).touch()
    with pytest.raises(ClusterFileError):
        open_store(settings)


def test_an_untrusted_cluster_file_does_not_hold_up_a_machine_that_has_no_store(settings: Settings) -> None:
    settings.state_dir.mkdir()
    settings = replace(settings, cluster=settings.state_dir.with_name("cluster.json"))
    settings.cluster.write_text("{}")
    settings.cluster.chmod(0o666)
    assert not open_store(settings).shared
    (settings.state_dir / SHARED_MARK).touch()
    with pytest.raises(UntrustedPathError):
        open_store(settings)


def test_opening_the_directory_imports_nothing_slow(tmp_path: Path) -> None:
    cluster = {"schema": "cw-snapshot/cluster/1", "authority": "a", "certificate": "c", "key": "k"}
    (tmp_path / "cluster.json").write_text(json.dumps(cluster | {"nodes": {"n1": "127.0.0.1:1"}}))
    program = """
import sys, types, pathlib
from cw_snapshot.coordinator.records.store.opening import open_store
here = pathlib.Path.cwd()
assert open_store(types.SimpleNamespace(state_dir=here, cluster=here / "cluster.json")).get("a.json") is None
assert not {"grpc", "cryptography", "pydantic", "asyncio"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
