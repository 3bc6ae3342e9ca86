"""Turns the protection of all unchanged jobs off or on (`cluster protection`)."""

from __future__ import annotations

from collections.abc import Callable

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.protection_switch import ProtectionSwitch, read_switch, set_switch
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.records.store.opening import open_shared_store, open_store
from cw_snapshot.coordinator.slurm.rules.steering import SlurmSteerer
from cw_snapshot.coordinator.slurm.runner.publishing import send_rules
from cw_snapshot.errors import UsageError


def _store_of_switch(settings: Settings) -> ClusterStore:
    if open_shared_store(settings) is None:
        raise UsageError(what="only a cluster with a store protects unchanged jobs, and this one has none")
    return PodRunDocuments.of(settings).store


def is_off(settings: Settings) -> bool:
    return read_switch(_store_of_switch(settings)).is_off


def turn_on(settings: Settings) -> None:
    """The leading runner then sends the nodes the rules of its policy file."""
    set_switch(_store_of_switch(settings), ProtectionSwitch(is_off=False, at=runtime.time()))


def turn_off(settings: Settings, log: Callable[[str], None]) -> list[str]:
    """Return the nodes of Slurm that could not be told.

    This does the leading runner's part too, since an operator may have stopped the runners first.
    """
    set_switch(_store_of_switch(settings), ProtectionSwitch(is_off=True, at=runtime.time()))
    documents = SlurmDocuments(open_store(settings))
    fleet = documents.fleet()
    if fleet is None or settings.cluster is None:
        return []
    documents.publish(fleet.switched_off())
    cluster = Cluster.load(settings.cluster)
    updated_nodes = send_rules(fleet.switched_off(), cluster)
    SlurmSteerer(documents, log).release(documents.jobs().values())
    return sorted(cluster.nodes.keys() - updated_nodes)
