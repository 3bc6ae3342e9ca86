"""Kubernetes' side of a move off sick or drained nodes: the `JobMover` of `policy/healing/leaving.py`.

It serves the wrapped runs that can't migrate live. Their pods on those nodes are evicted, as by `kubectl
drain`, so the usual save and resume follow. An eviction can't be taken back, so only a run that has a fresh
snapshot, and whose save is expected to fit, is evicted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.runner import free_nodes
from cw_snapshot.coordinator.kubernetes.runner.listing import UNFINISHED, ListedRun, pods_of_run
from cw_snapshot.coordinator.policy.config.rules import JobRules, RunningJob
from cw_snapshot.coordinator.policy.fleet.node_fit import unfit_for_move
from cw_snapshot.coordinator.policy.fleet.reasons import SHORT_GRACE_FIX
from cw_snapshot.coordinator.policy.fleet.view import FleetJob
from cw_snapshot.coordinator.policy.healing.decisions import Blocker
from cw_snapshot.coordinator.policy.healing.movers import NO_FREE_NODES, MoveOrder, SchedulerDrain
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError, list_items
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRunRecord
from cw_snapshot.coordinator.schedulers.kubernetes import left_nodes, pod_release
from cw_snapshot.coordinator.schedulers.kubernetes.pod_checks import (
    missing_rights,
    placement_refusals,
    pod_refusals,
)
from cw_snapshot.coordinator.schedulers.kubernetes.pods import (
    POD_LABEL,
    PodInfo,
    has_ended,
    namespace_of,
    pod_path,
)

_TAINT_SECONDS = 900.0
"""A Job may make its next pod only after the save, and after a back-off of up to six minutes."""
_WAIT_FIX = "free a node, set `migrate.deadline`, or run `kubectl drain`"


@dataclass(frozen=True, slots=True)
class _JudgedRun:
    listed: ListedRun
    verdict: FleetJob


@dataclass(frozen=True, slots=True)
class _Eviction:
    run: _JudgedRun
    pods: set[str]
    """The uids of the evicted pods."""
    targets: Sequence[str]
    at: float
    refusal: str = ""
    """Why one of the leaving pods was not evicted. A budget may allow each of them, but not all."""


def why_it_stays(verdict: FleetJob) -> Blocker | None:
    """Return why an eviction could cost a run work, or end it."""
    if verdict.code not in ("", "no-retry-at-reboot") or not verdict.has_fresh_snapshot:
        return Blocker("unprotected", f"an eviction could cost it work: {verdict.explanation}", verdict.fix)
    if verdict.saved_at_notice is False:
        return Blocker("unprotected", verdict.short_grace_text, SHORT_GRACE_FIX)
    return None


class PodMover:
    def __init__(
        self, api: KubernetesApi, documents: PodRunDocuments, settings: Callable[[], Settings]
    ) -> None:
        self._api = api
        self._documents = documents
        self._settings = settings
        self._runs: dict[str, _JudgedRun] = {}
        """By job id, as of the leader's last look."""
        self._single_pods: list[RunningJob] = []
        self._evictions: dict[str, _Eviction] = {}
        """By job id, those of the last minutes. A new leader does not know them."""

    def note_look(self, stored: Sequence[PodRunRecord], judged: Sequence[tuple[ListedRun, FleetJob]]) -> None:
        records = {(record.run.namespace, record.run.name): record for record in stored}
        runs = {}
        for listed, verdict in judged:
            record = records.get((listed.run.namespace, listed.run.name))
            if record and record.generation.state == "adopted":
                runs[record.job] = _JudgedRun(listed, verdict)
        self._runs = runs
        # A run that has ended since its eviction needs no nodes.
        unended = {record.job for record in stored if not record.ended_at}
        for job, eviction in list(self._evictions.items()):
            if job not in unended:
                self._evictions[job] = replace(eviction, targets=())
        self._single_pods = [
            _as_job(job, run.listed) for job, run in runs.items() if run.listed.run.size == 1
        ]

    def unrecorded_jobs(self) -> Sequence[RunningJob]:
        return self._single_pods

    def first_pod(self, job: str) -> PodInfo | None:
        run = self._runs.get(job)
        return run.listed.first_pod if run else None

    def serves(self, job: ClusterJob) -> bool:
        return RUN_LABEL in job.labels

    def drains(self, job: ClusterJob) -> Mapping[str, SchedulerDrain]:
        return {}  # the healer finds the cordons for all pods, wrapped or not

    def migrates_live(self, job: ClusterJob, sources: Collection[str], rules: JobRules) -> bool:
        may_be_live = not rules.gpu or (rules.migrate and rules.migrate.live_gpu)
        if len(job.nodes) == 1 or not may_be_live:
            return False
        record = self._documents.find(namespace_of(job.owner), job.labels[RUN_LABEL])
        pods = pods_of_run(self._api, record.run) if record else []
        leaving = [pod for pod in pods if pod["spec"].get("nodeName") in sources and not has_ended(pod)]
        return bool(leaving) and not any(pod_refusals(self._api, pod) for pod in leaving)

    def _pods_on(self, run: _JudgedRun, nodes: Collection[str]) -> list[Any]:
        """Return the run's pods on these nodes; none unless all its pods are those of the last look."""
        pods = {
            pod["metadata"]["name"]: pod
            for pod in pods_of_run(self._api, run.listed.run)
            if not has_ended(pod)
        }
        own = [pods[name] for name in run.listed.pods if name in pods]
        is_whole = len(own) == run.listed.run.size
        return [pod for pod in own if is_whole and pod["spec"].get("nodeName") in nodes]

    def _record(self, run: _JudgedRun) -> PodRunRecord | None:
        return self._documents.find(run.listed.run.namespace, run.listed.run.name)

    def _find(self, job: ClusterJob, sources: Collection[str]) -> tuple[_JudgedRun, list[Any]] | None:
        """Return the run and its leaving pods; None if it is being evicted or resumed."""
        run = self._runs.get(job.id)
        record = self._record(run) if run else None
        if not (run and record) or record.job != job.id or record.generation.eviction_stage:
            return None
        is_settled = record.generation.state == "adopted" and not record.generation.restoring_at
        pods = self._pods_on(run, sources) if is_settled else []
        return (run, pods) if pods else None

    def free_nodes(
        self, job: ClusterJob, sources: Sequence[str], avoided: Collection[str]
    ) -> list[str] | Blocker | None:
        def stays(why: str) -> Blocker:
            return Blocker(NO_FREE_NODES, f"its new pods might only wait: {why}", _WAIT_FIX)

        running = self._find(job, sources)
        if running is None:
            return None
        run, leaving = running
        blocker = why_it_stays(run.verdict) or self._why_not_evicted(leaving)
        if blocker:
            return blocker
        for pod in leaving:
            refusals = placement_refusals(self._api, pod)
            why = free_nodes.why_unknown(pod) or "".join(refusal.what for refusal in refusals[:1])
            if why:
                return stays(f"no other node is known to suit pod {pod['metadata']['name']}, since {why}")

        nodes = {node["metadata"]["name"]: node for node in list_items(self._api, "/api/v1/nodes")}
        pods = list(list_items(self._api, "/api/v1/pods", fieldSelector=UNFINISHED))
        offered = nodes.keys() - {*sources, *avoided, *self._promised(pods)}
        chosen = free_nodes.nodes_for(leaving, sorted(offered), nodes, pods)
        unfit = unfit_for_move(self._settings(), job, offered) if chosen else {}
        refused = sorted(unfit.keys() & chosen)
        if refused:
            chosen = free_nodes.nodes_for(leaving, sorted(offered - unfit.keys()), nodes, pods)
        return chosen or stays(f"{refused[0]} {unfit[refused[0]]}" if refused else "no other node has room")

    def _promised(self, pods: Sequence[Any]) -> set[str]:
        """Return the targets of the runs whose new pods have no nodes yet."""
        promised: set[str] = set()
        uids = {pod["metadata"]["uid"] for pod in pods if pod["status"]["phase"] == "Running"}
        for job, eviction in list(self._evictions.items()):
            run = self._runs.get(job)
            is_placed = run and run.listed.started > eviction.run.listed.started and not uids & eviction.pods
            if not is_placed and runtime.time() < eviction.at + _TAINT_SECONDS:
                promised.update(eviction.targets)
        return promised

    def _why_not_evicted(self, pods: Sequence[Any]) -> Blocker | None:
        for refusal in missing_rights(self._api, pods[0]["metadata"]["namespace"]):
            return Blocker(refusal.code, f"{refusal.what}: {refusal.evidence}", refusal.fix)
        for pod in pods:
            name = pod["metadata"]["name"]
            if free_nodes.tolerates(pod, left_nodes.SICK_TAINT):
                what = f"pod {name} tolerates every taint, so its replacement could get the same node"
                return Blocker("pod-tolerates-cordon", what, "remove that toleration, or give it a key")
            refusal_text = self._evict(pod, dryRun="All")
            if refusal_text:
                fix = "allow it in the PodDisruptionBudget, or set the chart value `healing`"
                return Blocker("eviction-refused", f"pod {name} may not be evicted: {refusal_text}", fix)
        return None

    def _evict(self, pod: Any, **query: str) -> str:
        """Return why the API server has refused; "" if it has not."""
        metadata = pod["metadata"]
        path = f"{pod_path(metadata['namespace'], metadata['name'])}/eviction"
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": metadata["name"], "namespace": metadata["namespace"]},
            "deleteOptions": {"preconditions": {"uid": metadata["uid"]}},
        }
        status, answer = self._api.call("POST", path, eviction, self._api.limit, **query)
        return "" if status < HTTPStatus.MULTIPLE_CHOICES else f"{status} {answer.get('message')}"

    def begin(self, job: ClusterJob, order: MoveOrder) -> bool:
        running = self._find(job, order.sources)
        if running is None:
            return False
        run, pods = running
        now = runtime.time()
        for name in order.sources:
            node = self._api.get(f"/api/v1/nodes/{name}", dict, cached=False)
            if order.drains_sick_nodes and name in order.sick:
                pod_release.cordon(self._api, name, order.sick[name])
            elif node and not node["spec"].get("unschedulable"):
                left_nodes.taint_until(self._api, name, now + _TAINT_SECONDS)
        refusals = {pod["metadata"]["uid"]: self._evict(pod) for pod in pods}
        evicted = {uid for uid, refusal in refusals.items() if not refusal}
        if not evicted:
            raise KubernetesApiError(host=self._api.host, path="an eviction", why=min(refusals.values()))
        recent = {key: value for key, value in self._evictions.items() if now < value.at + 2 * _TAINT_SECONDS}
        self._evictions = recent | {
            job.id: _Eviction(run, evicted, order.targets, now, max(refusals.values()))
        }
        return True

    def failure(self, job: ClusterJob) -> str | None:
        eviction = self._evictions[job.id]
        record = self._record(eviction.run)
        save = record.generation.save if record else None
        if save and save.cause:
            return f"it was evicted without a save, and repeats work: {save.evidence or save.cause}"
        pods = pods_of_run(self._api, eviction.run.listed.run)
        uids = {pod["metadata"]["uid"] for pod in pods if pod["status"]["phase"] == "Running"}
        is_open = uids & eviction.pods and runtime.time() < eviction.at + _TAINT_SECONDS
        if is_open:
            return None
        return eviction.refusal and f"one of its pods stays, since it may not be evicted: {eviction.refusal}"


def _as_job(job: str, listed: ListedRun) -> RunningJob:
    """Return a run of one pod, with the record that it would have in the cluster's store."""
    namespace = listed.run.namespace
    labels = {RUN_LABEL: listed.run.name, "kubernetes.namespace": namespace, POD_LABEL: listed.pods[0]}
    record = ClusterJob(job, 0, listed.nodes, [], "", labels=labels, owner=f"kubernetes:{namespace}")
    return RunningJob(
        job,
        0,
        0.0,
        labels,
        namespace=namespace,
        hosts=tuple(listed.nodes),
        pod=listed.first_pod,
        leaders_record=record,
    )
