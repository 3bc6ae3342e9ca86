"""Reads from the API server the running jobs of the namespaces that are labelled for protection."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from datetime import datetime
from http import HTTPStatus
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.admission import wrapping
from cw_snapshot.coordinator.kubernetes.admission.runs import ReadOwner, RunMember, is_over, member_of
from cw_snapshot.coordinator.kubernetes.runner.namespace_lists import NamespaceLists
from cw_snapshot.coordinator.policy.fleet.reasons import OBSERVED
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, list_items, list_pages
from cw_snapshot.coordinator.protocol.lifecycle.gpu_drivers import DriverRecord
from cw_snapshot.coordinator.records.gpu_drivers import stopped_drivers
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodJobTakes, PodRun, PodRunRecord
from cw_snapshot.coordinator.records.protection_switch import read_switch
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason, read_node_faults
from cw_snapshot.coordinator.schedulers.kubernetes.pods import (
    MIGRATING,
    PodInfo,
    has_ended,
    pod_path,
    true_conditions,
)

UNFINISHED = "status.phase!=Succeeded,status.phase!=Failed"
_NAMESPACES = "/api/v1/namespaces"
_SERVICES = ("ReplicaSet", "ReplicationController", "DaemonSet", "StatefulSet", "Node")
"""The kinds of owners whose pods are no jobs."""


@dataclass(frozen=True, slots=True)
class ListedRun:
    """A run with at least one running pod."""

    run: PodRun
    pods: list[str]
    """The names of those pods, by rank."""
    nodes: list[str]
    gpus: int
    reason: UnprotectedReason | None
    """Why the run can't be protected, as far as its pods and their owner show."""
    save_seconds: int = 0
    """What admission has added to its pods' grace periods, at least."""
    no_retries: UnprotectedReason | None = None
    """Why its owner would not survive the next eviction."""
    started: float = 0
    """When its newest pod has started."""
    no_retry_at_reboot: UnprotectedReason | None = None
    """Why it would not survive a node's reboot."""
    first_pod: PodInfo | None = None
    first_uid: str = ""


@dataclass(frozen=True, slots=True)
class KubernetesFacts:
    runs: list[ListedRun]
    records: list[PodRunRecord]
    takes: list[PodJobTakes]
    warnings: list[str]
    node_faults: Mapping[str, UnprotectedReason] = field(default_factory=dict)
    stopped_drivers: list[DriverRecord] = field(default_factory=list)
    is_off: bool = False
    """Whether `cluster protection off` is in force."""
    disrupted_pods: Set[tuple[str, str]] = frozenset()
    """The namespace and name of each pod that is being evicted or preempted, or has lost its node."""
    ending: Sequence[PodRunRecord] = ()
    """The records without an end whose owners seem to be over. `RunCloser` asks again before it acts."""


def labelled_namespaces(api: KubernetesApi) -> dict[str, str] | None:
    """Return the value of our label by namespace; None if the chart's `protect` is off."""
    pages = list(list_pages(api, _NAMESPACES, [HTTPStatus.FORBIDDEN], labelSelector=wrapping.PROTECT_LABEL))
    labels = {
        namespace["metadata"]["name"]: wrapping.labels_of(namespace)[wrapping.PROTECT_LABEL]
        for page in pages
        for namespace in page["items"]
    }
    return labels if pages else None


def read_kubernetes(
    api: KubernetesApi, documents: PodRunDocuments, cluster_store: ClusterStore, namespaces: Mapping[str, str]
) -> KubernetesFacts:
    """Read the running jobs and what the runners have recorded, with one paged list of each kind (P12).

    :param namespaces: as `labelled_namespaces` returns them.
    :raises CwError: the API server does not answer.
    """
    watched = {namespace for namespace, value in namespaces.items() if value in ("true", "observe")}
    pods = NamespaceLists(api, watched).pods(fieldSelector=UNFINISHED)
    records = documents.runs()
    takes = documents.takes()
    unended = [record for record in records if not record.ended_at]
    # Owners are read last, so one that a pod or a record names is missing only if it was deleted.
    read = NamespaceLists(api, watched | {record.run.namespace for record in unended}).owner

    by_namespace: defaultdict[str, list[Any]] = defaultdict(list)
    for pod in pods:
        by_namespace[pod["metadata"]["namespace"]].append(pod)
    runs = [
        listed
        for namespace, own_pods in by_namespace.items()
        for listed in runs_among(own_pods, read, is_observed=namespaces[namespace] == "observe")
    ]
    disrupted_pods = {
        (pod["metadata"]["namespace"], pod["metadata"]["name"])
        for pod in pods
        if "DisruptionTarget" in true_conditions(pod)
    }
    warnings = [
        f"namespace {namespace} is not protected: its label {wrapping.PROTECT_LABEL} must be `true` "
        "or `observe`"
        for namespace, value in namespaces.items()
        if namespace not in watched and value != "false"
    ]
    waiting_nodes = {pod["spec"].get("nodeName") for pod in pods if _needs_driver_now(pod)}
    warnings += _missing_drivers(api, sorted(filter(None, waiting_nodes)))
    return KubernetesFacts(
        runs,
        records,
        takes,
        warnings,
        read_node_faults(cluster_store),
        stopped_drivers(cluster_store, runtime.time()),
        read_switch(documents.store).is_off,
        disrupted_pods,
        [record for record in unended if is_over(record.run, read)],
    )


def pods_of_run(api: KubernetesApi, run: PodRun) -> list[Any]:
    """Return a run's pods, past the API server's cache. Those of its namesakes are among them."""
    path = pod_path(run.namespace)
    return (
        api.get(path, lambda listing: list(listing["items"]), cached=False, labelSelector=run.selector) or []
    )


def runs_among(pods: Sequence[Any], read: ReadOwner, *, is_observed: bool = False) -> Iterator[ListedRun]:
    """Group the running pods of one namespace into runs.

    :param is_observed: the namespace's label says `observe`, so admission leaves its pods alone.
    """
    members: defaultdict[str, list[tuple[RunMember, Any]]] = defaultdict(list)
    for pod in filter(_is_of_running_job, pods):
        member = member_of(pod, read)
        members[member.run.name].append((member, pod))
    for ranked in members.values():
        ranked.sort(key=lambda pair: pair[0].rank)
        first_member, _ = ranked[0]
        # An MPIJob's workers and a TFJob's servers may be left running after its end.
        if first_member.run.owner_path and is_over(first_member.run, read):
            continue
        run_pods = [pod for _, pod in ranked]
        unwrapped = [pod for pod in run_pods if not wrapping.is_wrapped(pod)]
        reason = first_member.reason
        no_retries = _lack_of_retries(ranked, at_reboot=False)
        if unwrapped:
            reason = wrapping.why_left_alone(unwrapped[0]) or reason
            if is_observed:
                reason = reason or _why_only_observed(unwrapped[0], no_retries)
            reason = reason or UnprotectedReason("not-wrapped")
        yield ListedRun(
            first_member.run,
            [pod["metadata"]["name"] for pod in run_pods],
            sorted({pod["spec"]["nodeName"] for pod in run_pods}),
            sum(wrapping.gpus_in(container) for pod in run_pods for container in pod["spec"]["containers"]),
            reason,
            min(map(wrapping.save_seconds_of, run_pods)),
            no_retries,
            max(map(_start_time, run_pods)),
            _lack_of_retries(ranked, at_reboot=True),
            PodInfo.from_json(run_pods[0]),
            run_pods[0]["metadata"]["uid"],
        )


def _lack_of_retries(ranked: Sequence[tuple[RunMember, Any]], *, at_reboot: bool) -> UnprotectedReason | None:
    lacks = (member.no_retry for member, _ in ranked if member.no_retry)
    return next((lack.reason for lack in lacks if lack.is_only_at_reboot == at_reboot), None)


def _why_only_observed(pod: Any, no_retries: UnprotectedReason | None) -> UnprotectedReason:
    """Return what the driver would have against a pod that admission would wrap."""
    shared_volume = wrapping.empty_dir_of_sidecar(pod)
    if shared_volume:
        return UnprotectedReason("shared-empty-dir", shared_volume)
    return no_retries or UnprotectedReason(OBSERVED)


def _start_time(pod: Any) -> float:
    text = pod["status"].get("startTime")
    return datetime.fromisoformat(text).timestamp() if text else 0


def _is_of_running_job(pod: Any) -> bool:
    if pod["status"]["phase"] != "Running" or has_ended(pod):
        return False
    if MIGRATING in wrapping.labels_of(pod):  # it has left its Job, whose new pod stands for it
        return False
    return wrapping.controller_of(pod).get("kind") not in _SERVICES or bool(wrapping.owner_kind_of_pod(pod))


def _needs_driver_now(pod: Any) -> bool:
    return wrapping.is_wrapped(pod) and pod["status"]["phase"] == "Pending"


def _missing_drivers(api: KubernetesApi, nodes: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each of these nodes on which our CSI driver is not registered."""
    if not nodes:
        return
    registered = set()
    for csi_node in list_items(api, "/apis/storage.k8s.io/v1/csinodes"):
        drivers = csi_node["spec"].get("drivers") or ()
        if any(driver["name"] == wrapping.DRIVER for driver in drivers):
            registered.add(csi_node["metadata"]["name"])
    for node in nodes:
        if node not in registered:
            command = f"kubectl get pods -n cw-snapshot --field-selector spec.nodeName={node}"
            yield f"wrapped pods can't start on {node}, which has no driver; see `{command}`"
