"""Migrates the ranks of pods into new pods that their Job makes. See docs/internals/migration.md.

The source nodes are tainted, and each migrating pod is released from its Kubernetes Job, which then makes a
new pod on another node. The taints and the released pods are marked with the job's id.

Once the new pods' standbys wait, an ordinary migration moves the trees into them. Whatever its outcome,
:func:`settle_pods` then removes the taints, and deletes each released pod or returns it to its Job.

The restart lock keeps other recoveries and restarts of the job out, but not its takes. The command holds it
from before its first change in Kubernetes until after its last. So whoever gets that lock may finish or undo
what is marked there.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each
from cw_snapshot.coordinator.cluster.interrupted_migration import settle
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import log_dropped
from cw_snapshot.coordinator.host.signals import defer_signals, interruptible
from cw_snapshot.coordinator.node.phases.refusals import MigrationRefusedError
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import ProgressSink
from cw_snapshot.coordinator.operations.failures import MigrationAbortedError
from cw_snapshot.coordinator.operations.migration.migrate import migrate
from cw_snapshot.coordinator.operations.migration.plan import MigrationReport, MigrationRequest
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.jobs.errors import JobNotRunningError
from cw_snapshot.coordinator.records.jobs.local import InvalidNameError
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.records.store.opening import kubernetes_api
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.kubernetes import pod_release
from cw_snapshot.coordinator.schedulers.kubernetes.events import EventReason, post_event
from cw_snapshot.coordinator.schedulers.kubernetes.pod_checks import missing_rights, pod_refusals
from cw_snapshot.coordinator.schedulers.kubernetes.pod_release import ReleasedPod
from cw_snapshot.coordinator.schedulers.kubernetes.pods import (
    MIGRATING,
    POD_LABEL,
    has_ended,
    namespace_of,
    pod_path,
    why_waiting,
)
from cw_snapshot.errors import CwError, ExitCode, UsageError
from cw_snapshot.snapshot.findings import refusal


class NoNewPodError(CwError):
    """No new pod of job {job} was ready for its ranks within {seconds:g} s. The job runs on where it was.

    Fix: free a node, or keep a spare node ready (deploy/kubernetes/examples/spare.yaml). If pods start
    slowly, raise the setting spare_timeout.
    """

    code = "no-new-pod"
    exit_code = ExitCode.REFUSED


def migrate_pods(
    request: MigrationRequest,
    job: ClusterJob,
    executor: ClusterExecutor,
    progress: ProgressSink,
    *,
    drain: str | None,
    plan_only: bool,
) -> MigrationReport:
    """Migrate the job's pods on the source nodes, and report the outcome as Events.

    :param drain: the reason to leave the source nodes cordoned afterwards.
    :raises CwError: with the exit codes of :func:`migrate`.
    """
    if request.destinations:
        raise UsageError(what=f"job {job.id} runs in pods, and Kubernetes places the new ones; omit --to")
    api = kubernetes_api(executor.settings)
    if api is None:
        what = "pods migrate only with the cluster store in Kubernetes"
        fix = "apply the current manifests"
        raise MigrationRefusedError([refusal("pod-store", what, "", fix)])
    if len(job.nodes) == 1:  # no record would tell a runner where its tree is
        what = "only a job of several pods can migrate"
        fix = "delete the job's pod: the replacement pod continues the job"
        raise MigrationRefusedError([refusal("pod-alone", what, "", fix)])
    migration = _PodMigration(api, request, job, executor)
    if plan_only:
        return migration.plan()
    with executor.store.cluster.restart_lock(job.id), interruptible():
        try:
            return migration.run(progress, drain)
        except CwError as error:
            refused = error.exit_code in (ExitCode.REFUSED, ExitCode.USAGE)
            reason = EventReason.MIGRATION_REFUSED if refused else EventReason.MIGRATION_FAILED
            migration.report(migration.old_pods.values(), reason, " ".join([error.message, *error.evidence]))
            raise


class _PodMigration:
    def __init__(
        self, api: KubernetesApi, request: MigrationRequest, job: ClusterJob, executor: ClusterExecutor
    ) -> None:
        self._api = api
        self._request = request
        self._job = job
        self._executor = executor
        self._jobs = executor.store.cluster
        self._namespace = namespace_of(job.owner)
        self.old_pods: dict[int, str] = {}
        """The name of each migrating tree's pod. :meth:`_load_and_check_old_pods` fills this."""

    def report(self, pods: Iterable[str], reason: EventReason, text: str) -> None:
        """Post a Kubernetes Event on each of these pods."""
        for pod in pods:
            post_event(self._api, self._namespace, pod, reason, text)

    def plan(self) -> MigrationReport:
        self._require_rights()
        self._load_and_check_old_pods()  # raises the refusals, and fills `old_pods`
        pods = nodes_text(self.old_pods.values())
        note = f"Kubernetes would replace {pods}. Without the new pods, the job itself is not checked"
        return MigrationReport(self._job.id, notes=[note])

    def run(self, progress: ProgressSink, drain: str | None) -> MigrationReport:
        job = self._job
        executor = self._executor
        self._require_rights()
        # An earlier migration may have died and left its marks.
        settle_pods(self._api, self._jobs, job.id, executor.cluster)
        pods = self._load_and_check_old_pods()
        try:
            for node in self._request.sources:
                pod_release.taint(self._api, node, job.id)
            released = [ReleasedPod.release(self._api, pod, job.id, tree) for tree, pod in pods.items()]
            progress.phase("waiting for the new pods")
            report, new_pods = self._migrate(released, progress)
        except BaseException as error:
            defer_signals()
            cleanup_notes = self._conclude(drain=None)
            if cleanup_notes and isinstance(error, CwError):
                error.evidence = [*error.evidence, *cleanup_notes]
            raise
        defer_signals()
        for old_pod in released:
            paused = (
                "" if report.pause_seconds is None else f"; the job paused for {report.pause_seconds:.2f} s"
            )
            route = f"from pod {old_pod.name} on {old_pod.node} to pod {_place(new_pods[old_pod.tree])}"
            new_name = new_pods[old_pod.tree]["metadata"]["name"]
            text = f"Rank {old_pod.tree} of {job.id} has moved {route}{paused}"
            self.report((old_pod.name, new_name), EventReason.MIGRATED, text)
            report.notes.append(f"tree {old_pod.tree} is now in pod {new_name}")
        report.notes += self._conclude(drain)
        return report

    def _require_rights(self) -> None:
        refusals = missing_rights(self._api, self._namespace)
        if refusals:
            raise MigrationRefusedError(refusals)

    def _load_and_check_old_pods(self) -> dict[int, Any]:
        """Return the core/v1 Pod of each migrating tree, as the tree's agent names it.

        :raises MigrationRefusedError: a pod can't be migrated. --force does not override that.
        """
        job = self._job
        sources = self._request.sources
        with self._executor.cluster.connect(sources) as clients:
            questions = {node: (client, topics.JobQuestion(job=job.id)) for node, client in clients.items()}
            answers = answers_of(ask_each(topics.TREES, questions, only_reads=True))
        pods = {}
        refusals = []
        for tree, node in enumerate(job.nodes):
            if node not in sources:
                continue
            state = next((entry for entry in answers[node]["trees"] if entry["tree"] == tree), None)
            if state is None or state["state"] != "running":
                raise JobNotRunningError(job=job.id, state=f"has no running tree {tree} on {node}")
            name = answers[node]["pods"][str(tree)]
            if not name:
                fix = "stop the job with `take --stop`, and start its pods again"
                refusals.append(refusal("pod-unknown", f"the record of tree {tree} names no pod", node, fix))
                continue
            pod = self._api.get(pod_path(self._namespace, name), dict, cached=False)
            if pod:
                pods[tree] = pod
                self.old_pods[tree] = name
                refusals += pod_refusals(self._api, pod)
            else:
                refusals.append(
                    refusal("pod-deleted", "the pod was deleted", name, "wait for the replacement pod")
                )
        if refusals:
            raise MigrationRefusedError(refusals)
        return pods

    def _migrate(
        self, released: Sequence[ReleasedPod], progress: ProgressSink
    ) -> tuple[MigrationReport, dict[int, Any]]:
        """Wait for the new pods, and migrate into them. Return the report, and the new pod of each tree.

        The job is not locked while we wait, so that an eviction can still save it.
        """
        settings = self._executor.settings
        timeout = settings.spare_timeout.total_seconds()
        started_at = runtime.monotonic()
        assert settings.cluster is not None
        while True:
            cluster = Cluster.load(settings.cluster)  # an autoscaler may add the node
            new_pods = {old_pod.tree: self._new_pod_or_why_not(old_pod, cluster) for old_pod in released}
            # For a pod that is not ready, we have the reason as a string.
            reasons_to_wait = [
                f"rank {tree}: {why}" for tree, why in new_pods.items() if isinstance(why, str)
            ]
            if not reasons_to_wait:
                nodes = [*self._job.nodes, *(pod["spec"]["nodeName"] for pod in new_pods.values())]
                executor = ClusterExecutor(self._executor.store, settings, nodes, cluster)
                try:
                    return migrate(self._request, executor, progress), new_pods
                except BusyError:  # a cordon may have triggered a take too
                    if runtime.monotonic() - started_at > timeout:
                        raise
            elif runtime.monotonic() - started_at > timeout:
                raise NoNewPodError(job=self._job.id, seconds=timeout, evidence=reasons_to_wait)
            runtime.sleep(deadlines.container_poll_seconds(runtime.monotonic() - started_at))

    def _new_pod_or_why_not(self, old_pod: ReleasedPod, cluster: Cluster) -> Any:
        """Return the pod whose standby waits for a tree, or a string that says why there is none yet.

        :raises MigrationAbortedError: the old pod or a new one has ended.
        """
        current = self._api.get(pod_path(old_pod.namespace, old_pod.name), dict, cached=False)
        if current is None or has_ended(current):
            fix = (
                "none is needed. If the pod's cw-standby has --on-signal TERM, "
                "cw-standby saves the job for the next pods."
            )
            raise MigrationAbortedError(cause=f"pod {old_pod.name} was deleted or has ended", fix=fix)
        successors = [
            pod
            for pod in old_pod.successors()
            if not has_ended(pod) and pod["metadata"]["name"] != old_pod.name
        ]
        if not successors:
            return "the Job has made no pod; `kubectl describe job` says why"
        new_pod = successors[-1]
        name = new_pod["metadata"]["name"]
        node = new_pod["spec"].get("nodeName")
        why = why_waiting(new_pod)
        if why:
            return f"pod {name}: {why}"
        try:
            with cluster.connect([node]) as clients:
                standbys = [
                    Standby.from_json(json.loads(text))
                    for text in clients[node].describe(old_pod.job).standbys
                ]
        except CwError as error:
            return f"pod {name}: {error.message}"
        if any(standby.target.labels.get(POD_LABEL) == name for standby in standbys):
            return new_pod
        return f"pod {name}: its cw-standby does not wait for the job; see its log"

    def _conclude(self, drain: str | None) -> list[str]:
        """Put the pods and nodes in order, whatever the outcome. Return a note if something is left."""
        try:
            if drain:
                for node in self._request.sources:
                    pod_release.cordon(self._api, node, drain)
            settle_pods(self._api, self._jobs, self._job.id, self._executor.cluster)
        except CwError as error:
            fix = "the policy runner, or the job's next migration, will repair that"
            return [f"a pod may still be outside its Job, or a node tainted; {fix}. {error.message}"]
        return []


def _place(pod: Any) -> str:
    return f"{pod['metadata']['name']} on {pod['spec']['nodeName']}"


def _namespace_of_job(jobs: ClusterJobStore, job_id: str) -> str:
    """Return a job's namespace, from the store and not a local copy; "" if there is no such job in pods."""
    try:
        jobs.require_store(job_id)
    except InvalidNameError as error:
        log_dropped(error)
        return ""
    job = jobs.find(job_id)
    return namespace_of(job.owner) if job else ""


def settle_pods(api: KubernetesApi, jobs: ClusterJobStore, job_id: str, cluster: Cluster) -> dict[str, bool]:
    """Finish or undo what a migration of a job has changed in Kubernetes: remove its taints, delete the pods
    whose trees have left, and return the others to their Job. The caller holds the job's restart lock.

    :return: by the name of each such pod, whether its tree has left.
    :raises MigrationUndecidedError: nobody knows yet where the trees are. The pods stay as they are.
    """
    for node, tainting_job in pod_release.tainted_nodes(api):
        if tainting_job == job_id:
            pod_release.untaint(api, node, job_id)
    pods = [pod for pod in ReleasedPod.find(api, _namespace_of_job(jobs, job_id)) if pod.job == job_id]
    unconfirmed_nodes: Sequence[str] = ()
    if pods and jobs.open_migration(job_id):
        with jobs.lock(job_id):
            migration = jobs.open_migration(job_id)
            if migration:
                unconfirmed_nodes = settle(jobs, migration, cluster).waiting

    jobs.require_store(job_id)
    job = jobs.find(job_id)
    nodes = dict(enumerate(job.nodes if job else ()))
    has_left_by_pod = {}
    for pod in pods:
        has_left = pod.tree in nodes and nodes[pod.tree] != pod.node
        # Don't delete the pod yet: a standby that still has its tree would have the whole job stopped.
        if has_left and pod.node in unconfirmed_nodes:
            continue
        if has_left:
            pod.delete()
        else:
            pod.put_back()
        has_left_by_pod[pod.name] = has_left
    return has_left_by_pod


def settle_abandoned(settings: Settings, api: KubernetesApi, log: Callable[[str], None]) -> None:
    """Call :func:`settle_pods` for each job that has marks, and whose `migrate` command has died.

    A pod's owner can forge its mark. So a mark that names no job of the pod's own namespace is only removed,
    and no job is locked for it.
    """
    jobs = ClusterJobStore.of(settings)
    marked_jobs = {job for _, job in pod_release.tainted_nodes(api)}
    assert settings.cluster is not None
    for released_pod in ReleasedPod.find(api):
        try:
            if _namespace_of_job(jobs, released_pod.job) == released_pod.namespace:
                marked_jobs.add(released_pod.job)
            else:
                released_pod.put_back()
                log(
                    f"pod {released_pod.namespace}/{released_pod.name}: {MIGRATING} was removed "
                    "from the pod, because it named no job in this namespace"
                )
        except CwError as error:
            log(
                f"pod {released_pod.namespace}/{released_pod.name}: the interrupted migration that set "
                f"{MIGRATING} can't be cleaned up yet: {error.message}"
            )
    for job_id in sorted(marked_jobs):
        try:
            if jobs.is_changing(job_id):
                continue
            with jobs.restart_lock(job_id):
                has_left_by_pod = settle_pods(api, jobs, job_id, Cluster.load(settings.cluster))
                namespace = _namespace_of_job(jobs, job_id)
        except BusyError as error:
            log_dropped(error)
            continue
        except CwError as error:
            log(f"{job_id}: an interrupted migration of its pods can't be cleaned up yet: {error.message}")
            continue
        for pod, has_left in has_left_by_pod.items():
            what = (
                "the pod's ranks have moved, and the pod was deleted"
                if has_left
                else "the pod keeps its ranks, and stays in its Job"
            )
            text = f"the command that migrated pod {pod} has died; {what}"
            log(f"{job_id}: {text}")
            reason = EventReason.MIGRATED if has_left else EventReason.MIGRATION_FAILED
            post_event(api, namespace, pod, reason, text.capitalize())
