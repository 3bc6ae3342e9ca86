"""The policy runner's work for the Kubernetes namespaces that are labelled for protection.

Every runner publishes how the takes of its own jobs go. The leader also posts Events, has the metrics,
answers users, and lets snapshots expire. Only a pod that asks for a certain snapshot depends on any of that.

One reading of the cluster, the *look*, serves the leader's loops (P12). It is evidence for no end and no
deletion: a loop first reads again what it is about to change (P18).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from functools import cache, partial

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.runner.endings import RunCloser
from cw_snapshot.coordinator.kubernetes.runner.expiry import abandon_overtaken, ended_runs, expire_runs
from cw_snapshot.coordinator.kubernetes.runner.grants import TakeGranter, demands_of_pods, read_grants
from cw_snapshot.coordinator.kubernetes.runner.inheritance import ResumeGranter
from cw_snapshot.coordinator.kubernetes.runner.listing import (
    KubernetesFacts,
    ListedRun,
    labelled_namespaces,
    read_kubernetes,
)
from cw_snapshot.coordinator.kubernetes.runner.mover import PodMover
from cw_snapshot.coordinator.kubernetes.runner.rebuilding import rebuild_runs
from cw_snapshot.coordinator.kubernetes.runner.requests.actions import RequestContext
from cw_snapshot.coordinator.kubernetes.runner.requests.service import RequestService
from cw_snapshot.coordinator.kubernetes.runner.steering import PodSteerer
from cw_snapshot.coordinator.kubernetes.runner.view import PUBLISH_SECONDS, judged_runs
from cw_snapshot.coordinator.policy.budgets.admission import TakeAdmission
from cw_snapshot.coordinator.policy.budgets.bandwidth import TakeDemand
from cw_snapshot.coordinator.policy.config.model import KEPT, PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.fleet.reasons import SHORT_GRACE_FIX, pod_event_text
from cw_snapshot.coordinator.policy.fleet.repeating import repeat
from cw_snapshot.coordinator.policy.fleet.view import FleetJob, FleetView
from cw_snapshot.coordinator.policy.healing.gpu_faults import XidListeners
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.policy.jobs.state import PolicyJobState, PolicyTask
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import (
    LONGEST_TEXT,
    UNWRAPPED,
    PodJobTakes,
    PodRun,
    PodRunRecord,
)
from cw_snapshot.coordinator.records.store.interface import ClusterStoreDeniedError
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.store_check import RENEW_SECONDS, StoreChecker
from cw_snapshot.coordinator.records.unprotected import (
    UnprotectedReason,
    publish_node_fault,
    read_node_faults,
)
from cw_snapshot.coordinator.schedulers.kubernetes.events import EventReason, post_event
from cw_snapshot.coordinator.schedulers.kubernetes.pods import POD_LABEL
from cw_snapshot.errors import CwError

_NOTE_SECONDS = 2
_REQUEST_SECONDS = 1
_GRANT_SECONDS = 5
_LOOK_SECONDS = 20
_ABANDON_SECONDS = 60
_EXPIRY_SECONDS = 900
_EVENT_SECONDS = 1800
"""How often an Event is posted again. Kubernetes deletes an Event after an hour."""
_EVENTS_IN_A_LOOK = 20
"""Each is a write to the cluster's etcd."""
_ENDS_IN_A_LOOK = 200
_NO_EVENT = ("too-young", "resuming", "opted-out", "own-wrapper", "tasks-ended")
"""The reasons that get no Event: healthy jobs pass through these states, or their owners have chosen them."""


def _event_of(job: FleetJob) -> tuple[str, EventReason, str]:
    """Return a word for a job's verdict, and the reason and text of its Event."""
    if job.code:
        return job.code, EventReason.UNPROTECTED, pod_event_text(UnprotectedReason(job.code, job.evidence))
    if job.is_short_of_grace:
        text = f"This job is protected, but {job.short_grace_text}. Fix: {SHORT_GRACE_FIX}"
        return "short-grace", EventReason.SHORT_GRACE, text
    return "protected", EventReason.PROTECTED, "This job is protected: it has a fresh snapshot"


def _asks_for_snapshot(record: PodRunRecord) -> bool:
    return record.request.stage == "asked" and not record.ended_at


def _nodes_with_watched_gpus(facts: KubernetesFacts) -> set[str]:
    watched = {
        (record.run.namespace, record.run.name)
        for record in facts.records
        if record.recovery and record.recovery.failed_gpus
    }
    runs = (listed for listed in facts.runs if (listed.run.namespace, listed.run.name) in watched)
    return {node for listed in runs for node in listed.nodes}


class KubernetesFleet:
    def __init__(
        self,
        api: KubernetesApi,
        settings: Settings,
        leads: Callable[[], bool],
        log: Callable[[str], None],
        admission: TakeAdmission | None = None,
    ) -> None:
        self.policy: PolicyDocument | None = None
        self.settings = settings
        """The global settings, with the policy file's repository."""
        self._api = api
        self._documents = PodRunDocuments.of(settings)
        self._leads = leads
        self._log = log
        self._takes: list[tuple[PodJobTakes, str]] = []
        """For each of this runner's jobs: how its takes go, and the name of its run if it has one."""
        self._published: dict[PodJobTakes, float] = {}
        """When each of those reports was last published. A report that has changed is a new key."""
        self._posted: dict[tuple[str, str], tuple[str, float]] = {}
        """By namespace and pod: the last verdict that was posted there, and when."""
        self._view: FleetView | None = None
        self._records: Callable[[], Sequence[PodRunRecord]] | None = None
        """Returns the records of the last look, or reads them if that has failed. None before this
        leadership's first look, and while the chart's `protect` is off.
        """
        self._checker = StoreChecker(self._documents.store)
        self._steerer = PodSteerer(api, self._documents, log)
        self.mover = PodMover(api, self._documents, lambda: self.settings)
        self._admission = admission or TakeAdmission()
        self._granter: TakeGranter | None = None
        self._demands: list[TakeDemand] = []
        self._observed: list[ListedRun] = []
        """The observed runs of the last look."""
        self._interrupted: list[float] = []
        self._unsettled: KubernetesFacts | None = None
        """Of the last look, until its ended runs and its requests for snapshots are dealt with."""
        self._requests: RequestService | None = None
        self._xid_listeners = XidListeners()
        self._nodes_with_watched_gpus: set[str] = set()

    async def run(self, _on_change: Callable[[], None]) -> None:
        """Work until cancelled."""
        await asyncio.gather(
            *(
                repeat(failure, partial(asyncio.to_thread, work), seconds, when, self._log)
                for failure, work, seconds, when in self.loops()
            )
        )

    def loops(self) -> list[tuple[str, Callable[[], None], float, Callable[[], bool]]]:
        """Return the arguments of each loop's `repeat`."""
        return [
            ("the takes of pods can't be published", self._publish, _NOTE_SECONDS, lambda: True),
            ("the leader's grants can't be read", self._read_grants, _GRANT_SECONDS, self._needs_grants),
            ("the labelled namespaces can't be listed", self._look, _LOOK_SECONDS, self._leads),
            ("the outcomes of pods can't be counted", self._count, _LOOK_SECONDS, self._leads),
            ("unwrapped pods can't be looked for", self._abandon, _ABANDON_SECONDS, self._has_looked),
            ("departed nodes can't be forgotten", self._forget_departed_nodes, _EXPIRY_SECONDS, self._leads),
            ("snapshots of ended runs can't expire", self._expire, _EXPIRY_SECONDS, self._leads),
            ("the runs can't be compared with the repository", self._check_store, RENEW_SECONDS, self._leads),
            ("saved runs can't be steered", self._steer, _LOOK_SECONDS, self._has_looked),
            ("GPUs can't be watched", self._listen, _NOTE_SECONDS, self._watches_gpus),
            ("ended runs can't be recorded", self._settle, _NOTE_SECONDS, lambda: bool(self._unsettled)),
            ("users' requests can't be read", self._serve_requests, _REQUEST_SECONDS, self._takes_requests),
        ]

    def note_jobs(self, jobs: Sequence[RunningJob], states: Mapping[str, PolicyJobState]) -> None:
        takes_with_runs = []
        for job in jobs:
            if not job.namespace or job.id not in states:
                continue
            stats = states[job.id].stats
            failure = stats.public_failure(PolicyTask.TAKE.value)[:LONGEST_TEXT]
            fresh_until = stats.fresh_until()
            takes = PodJobTakes(
                job.id,
                job.namespace,
                job.labels.get(POD_LABEL, ""),
                bool(stats.newest),
                failure,
                safe_at=stats.safe_at,
                newest_at=stats.newest_at,
                stale_at=fresh_until if math.isfinite(fresh_until) else None,  # JSON has no infinity
                cost=stats.save_cost(),
                refusal=stats.refusal,
                changing_file=stats.changing_files.evidence,
                gpu_costs=stats.gpu_costs,
                gpu_kinds=None if stats.gpu_kinds is None else tuple(stats.gpu_kinds),
                stored_bytes=stats.stored_bytes if stats.good else None,
                every=stats.interval(),
                is_waiting=job.id in self._admission.waiting_pods,
            )
            takes_with_runs.append((takes, job.labels.get(RUN_LABEL, "")))
        self._takes = takes_with_runs

    def view(self, _silent: Set[str] = frozenset()) -> FleetView | None:
        return self._view if self._leads() else None

    def with_gpus(self, jobs: Sequence[RunningJob]) -> Sequence[RunningJob]:
        return jobs  # only the leader knows them, and it weighs the jobs itself

    def saving_jobs(self) -> set[str]:
        return set()

    def demands_of_others(self) -> Sequence[TakeDemand]:
        return self._demands

    def ended_jobs(self) -> dict[tuple[str, str], float]:
        if labelled_namespaces(self._api) is None:
            return {}
        return ended_runs(self._documents)

    def pop_interruptions(self) -> list[float]:
        return [self._interrupted.pop() for _ in range(len(self._interrupted))]

    def _needs_grants(self) -> bool:
        has_budget = bool(self.policy and self.policy.bandwidth)
        if not (has_budget and self._admission.waiting_pods):
            # An earlier grant must not start the next take, and the first take must ask too.
            self._admission.grants = frozenset() if has_budget else None
            return False
        return True

    def _read_grants(self) -> None:
        grants = None
        with dropping(CwError):  # takes go on while the API server is away
            grants = read_grants(open_store(self.settings), runtime.time())
        self._admission.grants = grants

    def _grant(self, facts: KubernetesFacts, now: float) -> None:
        self._demands = demands_of_pods(facts, now)
        rate = self.policy.bandwidth if self.policy else None
        if rate:
            if self._granter is None or self._granter.budget.rate != rate:
                self._granter = TakeGranter(open_store(self.settings), rate)
            self._granter.grant(facts, self._demands, now)

    def _count_interruptions(self, facts: KubernetesFacts, observed: list[ListedRun], now: float) -> None:
        """Count the runs of the last look that have a disrupted pod now. A pod that has gone between two
        looks is missed, since nothing tells why it has.
        """

        def is_disrupted(listed: ListedRun) -> bool:
            return any((listed.run.namespace, pod) in facts.disrupted_pods for pod in listed.pods)

        self._interrupted += [
            listed.gpus * max(0, now - listed.started) for listed in self._observed if is_disrupted(listed)
        ]
        self._observed = [listed for listed in observed if not is_disrupted(listed)]

    def _publish(self) -> None:
        """Publish how each job's takes go, if that has changed or `PUBLISH_SECONDS` have passed."""
        now = runtime.time()
        self._published = {takes: self._published.get(takes, 0) for takes, _ in self._takes}
        for takes, run in self._takes:
            if now - self._published.get(takes, 0) < PUBLISH_SECONDS:
                continue
            with dropping(ClusterStoreDeniedError):  # the chart's `protect` is off
                if run and takes.has_snapshot:  # the take itself may not have reached the API server
                    self._documents.note_takes(run, takes)
                self._documents.publish_takes(takes.job, replace(takes, at=now))
            self._published[takes] = now

    def _look(self) -> None:
        """Update the view of the running jobs, and post each job's verdict as an Event."""
        facts = None
        try:
            namespaces = labelled_namespaces(self._api)
            if namespaces is not None:  # runs end and expire also once no namespace has our label
                facts = read_kubernetes(self._api, self._documents, open_store(self.settings), namespaces)
        except Exception:
            self._view = None
            self._records = self._documents.runs
            raise
        self._records = facts.records.copy if facts else None
        self._nodes_with_watched_gpus = _nodes_with_watched_gpus(facts) if facts else set()
        if facts and (facts.ending or any(map(_asks_for_snapshot, facts.records))):
            self._unsettled = facts
        if not (facts and namespaces and self.settings.cluster):
            self._view = None
            self.mover.note_look((), ())
            return
        now = runtime.time()
        judged = list(judged_runs(facts, set(ClusterFile.load(self.settings.cluster).nodes), now))
        self._view = FleetView([job for _, job in judged])
        self.mover.note_look(facts.records, judged)
        self._count_interruptions(facts, [listed for listed, job in judged if job.is_observed], now)
        self._grant(facts, now)
        first_pods = {(listed.run.namespace, listed.pods[0]) for listed, _ in judged}
        self._posted = {pod: posted for pod, posted in self._posted.items() if pod in first_pods}
        due = [(listed, job) for listed, job in judged if self._is_event_due(listed, job, now)]
        due.sort(key=lambda pair: self._urgency(*pair))
        for listed, job in due[:_EVENTS_IN_A_LOOK]:
            self._post_verdict(listed, job, now)

    def _has_looked(self) -> bool:
        if not self._leads():
            self._records = None
        return self._records is not None

    def _watches_gpus(self) -> bool:
        return bool(self._nodes_with_watched_gpus) and self._leads()

    def _listen(self) -> None:
        assert self.settings.cluster is not None
        self._xid_listeners.keep(Cluster.load(self.settings.cluster), self._nodes_with_watched_gpus)

    def _is_event_due(self, listed: ListedRun, job: FleetJob, now: float) -> bool:
        verdict, posted_at = self._posted.get((listed.run.namespace, listed.pods[0]), ("", -math.inf))
        is_current = verdict == _event_of(job)[0] and now - posted_at < _EVENT_SECONDS
        return job.code not in _NO_EVENT and not is_current

    def _urgency(self, listed: ListedRun, job: FleetJob) -> tuple[bool, bool, float]:
        """Sort warnings and changed verdicts first, then first verdicts, and then the oldest repetitions."""
        verdict, posted_at = self._posted.get((listed.run.namespace, listed.pods[0]), ("", -math.inf))
        return verdict == _event_of(job)[0], not (job.code or verdict), posted_at

    def _post_verdict(self, listed: ListedRun, job: FleetJob, now: float) -> None:
        pod = (listed.run.namespace, listed.pods[0])
        verdict, reason, text = _event_of(job)
        # The driver may have posted the first verdict already. A later one is posted even if the pod has had
        # it before, since its owner goes by the newest Event.
        once = "" if pod in self._posted else verdict
        post_event(self._api, *pod, reason, text, once=once, uid=listed.first_uid)
        self._posted[pod] = (verdict, now)

    def _settle(self) -> None:
        facts = self._unsettled
        self._unsettled = None
        if facts is None or not self._leads():
            return
        opened = cache(lambda: open_repository(self.settings))
        closer = RunCloser(self._api, self._documents, opened)
        for record in facts.ending[:_ENDS_IN_A_LOOK]:
            with isolate_job_errors(record.job, self._log):
                closer.close(record, runtime.time())
        granter = ResumeGranter(self._api, self._documents, opened, self._log)
        for record in filter(_asks_for_snapshot, facts.records):
            with isolate_job_errors(record.job, self._log):
                granter.answer(record)

    def _takes_requests(self) -> bool:
        if not self._leads():
            self._requests = None
        return self._leads() and self.policy is not None

    def _serve_requests(self) -> None:
        def context() -> RequestContext:
            assert self.policy is not None
            return RequestContext(
                self._api, self._documents, self.settings, self.policy, self._verdict_of, self._log
            )

        self._requests = self._requests or RequestService(open_store(self.settings), context)
        self._requests.poll()

    def _verdict_of(self, run: PodRun) -> str:
        jobs = self._view.jobs if self._view else ()
        return next(
            (_event_of(job)[2] for job in jobs if (job.user, job.id) == (run.namespace, run.title)), ""
        )

    def _count(self) -> None:
        with dropping(ClusterStoreDeniedError):  # the chart's `protect` is off
            self._documents.hand_over_outcomes(open_store(self.settings))

    def _abandon(self) -> None:
        """Give up the snapshots of runs that have gone on in unwrapped pods."""
        records = self._records
        if records:
            for job in abandon_overtaken(self._documents, self._api, records(), runtime.time()):
                self._log(f"job {job} will not be resumed: {UNWRAPPED}")

    def _check_store(self) -> None:
        if labelled_namespaces(self._api):
            self._checker.renew(partial(rebuild_runs, self.settings, self._api, self._documents, self._log))

    def _steer(self) -> None:
        records = self._records
        if records:
            self._steerer.steer(self.settings, records())

    def _expire(self) -> None:
        is_protection_on = labelled_namespaces(self._api) is not None
        if not is_protection_on:
            return
        get_repository = cache(lambda: audit.audit_deletions(self.settings, open_repository(self.settings)))
        kept_completed = self.policy.keep_completed_for if self.policy else KEPT
        for snapshot in expire_runs(self._documents, get_repository, runtime.time(), kept_completed):
            self._log(f"snapshot {snapshot} has expired: nothing resumes its run")

    def _forget_departed_nodes(self) -> None:
        """Delete the faults of nodes that have left. An autoscaler gives each new node another name."""
        if self.settings.cluster:
            store = open_store(self.settings)
            for node in read_node_faults(store).keys() - ClusterFile.load(self.settings.cluster).nodes.keys():
                publish_node_fault(store, node, None)
