"""The lab's tests of machines that share a store, with a real API server in etcd's place."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from cw_snapshot.coordinator.config.cluster_file import STORE_SCHEMA
from cw_snapshot.lab.labs import Lab
from tests.lab import (
    conftest,
    test_several_runners,
    test_shared_operations,
    test_shared_records,
    test_spares,
)
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine
from tests.support.kubernetes.api_server import ApiServer

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lab]
make_plain_lab, machines, undisturbed = conftest.make_lab, conftest.machines, conftest.undisturbed
cluster, start = test_several_runners.cluster, test_several_runners.start


@dataclass(frozen=True)
class KubernetesLab(Lab):
    server: ApiServer
    has_etcd = False

    @property
    def etcd(self) -> Any:
        """What a test does to etcd happens to the API server, which hangs where etcd would be dead."""
        return SimpleNamespace(kill=self.server.pause, revive=self.server.resume, addresses={})


@pytest.fixture
def make_lab(make_plain_lab: MakeLab, server: ApiServer) -> Iterator[MakeLab]:
    def make(nodes: int, nics: int, *, etcd: bool) -> Lab:
        assert etcd
        lab = make_plain_lab(nodes, nics)
        store = {"schema": STORE_SCHEMA, "store": server.new_store()}
        lab.cluster_file.write_text(json.dumps(json.loads(lab.cluster_file.read_text()) | store))
        return KubernetesLab(lab.plan, lab.folder, server)

    yield make
    server.resume()


def test_each_command_on_another_machine(machines, undisturbed) -> None:
    test_shared_records.test_each_command_on_another_machine(machines, undisturbed)


def test_abort_on_another_machine(machines, undisturbed) -> None:
    test_shared_operations.test_abort_on_one_machine_ends_the_take_of_another(machines, undisturbed)


def test_two_jobs_and_one_spare(engine: Engine, make_lab: MakeLab) -> None:
    test_spares.one_recovers_and_the_other_is_untouched(engine, make_lab, 2, etcd=True)


def test_a_recovery_that_wakes_up(machines, undisturbed) -> None:
    test_shared_records.test_a_recovery_that_wakes_up_changes_nothing(
        machines, undisturbed, "before call=End"
    )


def test_a_leased_job_outlasts_an_outage(machines, monkeypatch: pytest.MonkeyPatch) -> None:
    test_shared_records.test_a_leased_job_outlasts_an_outage(machines, 1.2, monkeypatch)


def test_healing_begins_soon_after_the_leader_has_died(cluster, start, undisturbed) -> None:
    test_several_runners.test_healing_begins_soon_after_the_leader_has_died(cluster, start, undisturbed)
