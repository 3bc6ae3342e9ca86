"""Keeps the new pods of saved runs off the nodes that can't restore them, for a bounded time.

A Job makes its next pod before the old one is saved. So the leading runner acts ahead: it labels each node
with its kind, and lists in the ConfigMap `steering` which kinds each run with a snapshot avoids. Admission
turns that into an affinity (`kubernetes/admission/affinity.py`).

Invariant: a steered pod that waits is released unless its run still has an entry, and that entry goes when
the run has waited long enough, or when waiting can't help.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.admission import affinity
from cw_snapshot.coordinator.kubernetes.admission.affinity import KIND_LABEL, RELEASE_PREFIX
from cw_snapshot.coordinator.kubernetes.admission.wrapping import WRAPPED_LABEL, labels_of
from cw_snapshot.coordinator.policy.fleet.node_fit import (
    SnapshotNeeds,
    kind_name,
    kinds_of,
    needs_of,
    steering_seconds,
)
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, list_items
from cw_snapshot.coordinator.protocol.messages.checkup import NodeKind
from cw_snapshot.coordinator.records.commands import digest
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRunRecord
from cw_snapshot.coordinator.records.protection_switch import read_switch

_CONFIG_MAP = "/api/v1/namespaces/cw-snapshot/configmaps/steering"
_NODES = "/api/v1/nodes"
_PODS = "/api/v1/pods"
_KINDS_SECONDS = 300.0
"""For how long the runner remembers the kinds of all nodes."""
_SNAPSHOTS_IN_A_LOOK = 200


def token_of_run(record: PodRunRecord) -> str:
    return digest(f"{record.run.namespace}.{record.run.name}")


def is_worth_waiting(
    record: PodRunRecord,
    needs: SnapshotNeeds,
    waiting_pods: Sequence[Any],
    fitting_nodes: Sequence[Any],
    waited: float,
) -> bool:
    """Decide whether a run is still steered. Pure.

    :param fitting_nodes: the Node objects that can restore it.
    """
    save = record.generation.save
    has_handler = save is not None and save.notice.has_handler
    if waited > steering_seconds(needs.saved_seconds, may_have_checkpoint=has_handler):
        return False
    # A queue such as Kueue may have chosen another kind of node for the pods.
    selectors = [pod["spec"].get("nodeSelector") or {} for pod in waiting_pods] or [{}]
    return all(
        any(selector.items() <= labels_of(node).items() for node in fitting_nodes) for selector in selectors
    )


@dataclass(slots=True)
class _SavedRun:
    """What is known about a run since it was last started or restored."""

    needs: SnapshotNeeds | None
    read_after: float
    """The eviction before which `needs` was read."""
    waits_since: float = math.inf
    """It stays when a queue replaces the waiting pods."""
    is_released: bool = False


class PodSteerer:
    def __init__(self, api: KubernetesApi, documents: PodRunDocuments, log: Callable[[str], None]) -> None:
        self._api = api
        self._documents = documents
        self._log = log
        self._kinds: dict[str, NodeKind] = {}
        self._asked_at = -math.inf
        self._asked_nodes: set[str] = set()
        self._runs: dict[tuple[str, float], _SavedRun] = {}
        """By job id and `RunGeneration.since`."""

    def steer(self, settings: Settings, records: Sequence[PodRunRecord]) -> None:
        """Bring the ConfigMap and the nodes' labels up to date."""
        config_map = self._api.get(_CONFIG_MAP, dict, cached=False)
        if config_map is None:
            return
        saved_records = {
            (record.job, record.generation.since): record
            for record in records
            if record.generation.state == "adopted" and record.generation.has_snapshot
        }
        self._runs = {key: saved for key, saved in self._runs.items() if key in saved_records}
        # Nodes are large. While all are alike, or no run has a snapshot, only our old labels matter.
        is_needed = saved_records and self._kinds_differ(settings)
        listed_nodes = list_items(self._api, _NODES, labelSelector="" if is_needed else KIND_LABEL)
        nodes = {node["metadata"]["name"]: node for node in listed_nodes}
        waiting: dict[str, list[Any]] = {}
        for pod in list_items(self._api, _PODS, fieldSelector="spec.nodeName=") if nodes else ():
            waiting.setdefault(affinity.token_of(pod), []).append(pod)

        entries: dict[str, str] = {}
        try:
            if is_needed and not read_switch(self._documents.store).is_off:
                entries = self._entries(settings, saved_records, nodes, waiting)
        finally:  # a repository that is away must keep no pod waiting
            steered_tokens = {entry.partition(" ")[0] for entry in entries.values()}
            released = waiting.keys() - steered_tokens - {""}
            placed = self._placed_tokens(nodes)
            for name, node in nodes.items():
                with isolate_job_errors(f"node {name}", self._log):
                    self._label(node, released, placed.get(name, set()), has_entries=bool(entries))
        if entries != config_map.get("data", {}):
            self._api.change("PUT", _CONFIG_MAP, config_map | {"data": entries})

    def _kinds_differ(self, settings: Settings) -> bool:
        with isolate_job_errors("list of nodes", self._log):  # an agent that is away must keep no pod waiting
            self._ask_nodes(settings)
        return len(set(map(kind_name, self._kinds.values()))) > 1

    def _placed_tokens(self, nodes: Mapping[str, Any]) -> dict[str, set[str]]:
        """Return the tokens of each node's pods, if any node has a run's label."""
        has_release = any(
            key.startswith(RELEASE_PREFIX) for node in nodes.values() for key in labels_of(node)
        )
        tokens: dict[str, set[str]] = {}
        for pod in list_items(self._api, _PODS, labelSelector=WRAPPED_LABEL) if has_release else ():
            if pod["status"]["phase"] in ("Pending", "Running"):
                tokens.setdefault(pod["spec"].get("nodeName", ""), set()).add(affinity.token_of(pod))
        return tokens

    def _entries(
        self,
        settings: Settings,
        records: Mapping[tuple[str, float], PodRunRecord],
        nodes: Mapping[str, Any],
        waiting: Mapping[str, Sequence[Any]],
    ) -> dict[str, str]:
        # One node of each kind stands for all, since there may be thousands of runs.
        examples = {kind_name(kind): kind for kind in self._kinds.values()}
        nodes_by_kind: dict[str, list[Any]] = {}
        for name in self._kinds.keys() & nodes.keys():
            nodes_by_kind.setdefault(kind_name(self._kinds[name]), []).append(nodes[name])
        self._read_needs(settings, records)

        entries = {}
        now = runtime.time()
        for key, saved in self._runs.items():
            record = records[key]
            unfit = saved.needs.unfit(examples) if saved.needs else {}
            if saved.needs is None or saved.is_released or not unfit:
                continue
            pods = waiting.get(token_of_run(record), ())
            saved.waits_since = min([saved.waits_since, *map(_created_at, pods)])
            fitting = [node for kind in saved.needs.fitting(examples) for node in nodes_by_kind.get(kind, ())]
            if is_worth_waiting(record, saved.needs, pods, fitting, now - saved.waits_since):
                entries[affinity.key_of_run(record.run)] = " ".join([token_of_run(record), *sorted(unfit)])
            elif pods:
                saved.is_released = True
                self._log(f"job {record.job} waits no longer for nodes that can restore it")
        return entries

    def _ask_nodes(self, settings: Settings) -> None:
        """Ask the nodes that are new, and now and then all."""
        if settings.cluster is None:
            raise NoClusterError()
        cluster = Cluster.load(settings.cluster)
        if runtime.monotonic() - self._asked_at > _KINDS_SECONDS:
            self._asked_at = runtime.monotonic()
            self._asked_nodes = set()
            self._kinds = {name: kind for name, kind in self._kinds.items() if name in cluster.nodes}
        new_nodes = cluster.nodes.keys() - self._asked_nodes
        if new_nodes:
            self._kinds |= kinds_of(cluster, new_nodes)
            self._asked_nodes |= new_nodes

    def _read_needs(self, settings: Settings, records: Mapping[tuple[str, float], PodRunRecord]) -> None:
        """Read the snapshots of new runs, and again after a save, which may be of a later restore's nodes."""
        stale = [
            (key, record)
            for key, record in records.items()
            if key not in self._runs or self._runs[key].read_after != _saved_at(record)
        ]
        stale.sort(key=lambda item: not item[1].generation.eviction_stage)
        repository = open_repository(settings) if stale else None
        for key, record in stale[:_SNAPSHOTS_IN_A_LOOK]:
            assert repository is not None
            saved = self._runs.setdefault(key, _SavedRun(None, 0))
            saved.read_after = _saved_at(record)
            with isolate_job_errors(record.job, self._log):
                saved.needs = needs_of(repository, record.job, f"kubernetes:{record.run.namespace}", settings)

    def _label(self, node: Any, released: set[str], placed: set[str], *, has_entries: bool) -> None:
        name = node["metadata"]["name"]
        labels = labels_of(node)
        ours = {key: value for key, value in labels.items() if key.startswith((KIND_LABEL, RELEASE_PREFIX))}
        # A kubelet checks a pod's affinity again at its start, and when the kubelet itself restarts.
        kept = {KIND_LABEL, *(RELEASE_PREFIX + token for token in placed)}
        wanted = {key: value for key, value in ours.items() if key in kept}
        if has_entries and name in self._kinds:
            wanted[KIND_LABEL] = kind_name(self._kinds[name])
        if wanted:  # a node without a kind is avoided by no pod
            wanted |= dict.fromkeys((RELEASE_PREFIX + token for token in released), "")
        if wanted != ours:
            change = {"metadata": {"labels": dict.fromkeys(ours) | wanted}}
            self._api.change("PATCH", f"{_NODES}/{name}", change)


def _created_at(pod: Any) -> float:
    return datetime.fromisoformat(pod["metadata"]["creationTimestamp"]).timestamp()


def _saved_at(record: PodRunRecord) -> float:
    save = record.generation.save
    return save.notice.at if save and save.is_saved else 0
