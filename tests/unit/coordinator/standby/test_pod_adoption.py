"""What an agent's start writes about its running pods. A directory stands in for the Kubernetes store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.store.directory import DirectoryStore
from cw_snapshot.coordinator.standby import pod_adoption, pod_hosts
from cw_snapshot.coordinator.standby.pod_hosts import PodHosts


@pytest.mark.parametrize("alone", [True, False])
@pytest.mark.parametrize("succeeded", [True, False])
def test_a_successor_keeps_its_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, alone: bool, succeeded: bool
) -> None:
    settings, shared = Settings(tmp_path / "node"), ClusterJobStore(tmp_path / "store")
    monkeypatch.setattr(pod_hosts, "KubernetesStore", DirectoryStore)
    monkeypatch.setattr(ClusterJobStore, "of", lambda _: shared)
    own = ClusterJob("job", 0, ["old"], [], "2026-01-01")
    successor = replace(own, incarnation=1, nodes=["new"], started="2026-01-02")
    ClusterJobStore(settings.state_dir).save(own)
    if succeeded:
        shared.save(successor)
        PodHosts.read(settings, "job").replace(["new"], "new/2-2")
    folder = SimpleNamespace(find=lambda _: SimpleNamespace(runs=True))
    tree = SimpleNamespace(id="job", incarnation=0, standby="1-1")
    pod_adoption._adopt(settings, "old", folder, tree, alone=alone)
    hosts = PodHosts.read(settings, "job")
    if succeeded:
        assert (hosts.nodes, hosts.standby, shared.find("job")) == (["new", "old"], "new/2-2", successor)
    else:
        assert (hosts.nodes, hosts.standby, shared.find("job")) == (
            ["old"],
            "old/1-1",
            None if alone else own,
        )
