"""Applies the driver's decisions: reads pods and their owners, and writes the records of runs.

The driver is our daemon on each node that tells wrapped pods, those that our webhook has put behind
cw-standby, how to start. A run is the pods of one workload. Its record has its current generation: its life
since it last started from the beginning, under one job id. `decisions.py` has the rules.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.admission import retries
from cw_snapshot.coordinator.kubernetes.admission.annotations import resume_request
from cw_snapshot.coordinator.kubernetes.admission.census import census_of, is_any_leaving
from cw_snapshot.coordinator.kubernetes.admission.runs import is_over, member_of
from cw_snapshot.coordinator.kubernetes.admission.wrapping import empty_dir_of_sidecar, labels_of
from cw_snapshot.coordinator.kubernetes.driver import decisions
from cw_snapshot.coordinator.kubernetes.driver.attempts import STATUS_SECONDS, PodAttempt, PodOfJob
from cw_snapshot.coordinator.kubernetes.driver.decisions import PodStart
from cw_snapshot.coordinator.kubernetes.driver.earlier_work import SavedWorkLookup
from cw_snapshot.coordinator.kubernetes.driver.same_step import with_annotations
from cw_snapshot.coordinator.kubernetes.driver.variables import digests_for
from cw_snapshot.coordinator.kubernetes.driver.volumes import volume_kinds
from cw_snapshot.coordinator.kubernetes.runner import way_back
from cw_snapshot.coordinator.kubernetes.runner.selection import nccl_plugins_by_policy, record_by_policy
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.parser import PolicyFileError, parse_policy
from cw_snapshot.coordinator.policy.fleet.reasons import pod_event_text
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveState
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments, runs_namespace
from cw_snapshot.coordinator.records.kubernetes.owners import (
    JOB,
    JOB_SET,
    STATEFUL_SET,
    owner_kind_at,
)
from cw_snapshot.coordinator.records.kubernetes.run_record import (
    PodCensus,
    PodRun,
    PodRunRecord,
    RunGeneration,
)
from cw_snapshot.coordinator.records.protection_switch import SWITCHED_OFF, read_switch
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.kubernetes.events import EventReason, post_event
from cw_snapshot.coordinator.schedulers.kubernetes.pods import pod_path
from cw_snapshot.coordinator.standby.unchanged import stop_signal
from cw_snapshot.coordinator.standby.unchanged.stop_signal import PodSignal
from cw_snapshot.snapshot.files.container.volumes.rules import VolumeKind

_log = logging.getLogger(__name__)
_ZONE_LABEL = "topology.kubernetes.io/zone"
_SYSTEM_INITS = ("init", "systemd")
"""The programs, such as s6-overlay's, that refuse to run unless they are pid 1."""


@dataclass(frozen=True, slots=True)
class AskingPod:
    """The container runtime gives the first two fields. The pod claims the others, and may lie."""

    namespace: str
    name: str
    command: Sequence[str] = ()
    run: str = ""
    """This field and the next two repeat an earlier answer, since the pod's Job may be gone by now."""
    job: str = ""
    rank: int = 0
    withholds_exit: bool = True
    """False for a cw-standby of release c2abaf65."""
    attempt: PodAttempt = field(default_factory=PodAttempt)
    has_gpu_devices: bool = False
    """The driver has seen a GPU's device file in the container."""
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The container's variables, as the driver has read them."""
    has_stop_signal: bool = False
    must_resume: bool = False
    """Its workload has asked for a snapshot. Only the workload itself tells whether it still does."""

    @property
    def must_be_first_process(self) -> bool:
        return bool(self.command) and self.command[0].rpartition("/")[2] in _SYSTEM_INITS


@dataclass(frozen=True, slots=True)
class PodStartOrder:
    answer: PodStart
    record: PodRunRecord | None = None
    rank: int = 0
    rest: float = 0
    """Without a record, the seconds until the pod is to ask again."""
    attempt: PodAttempt = field(default_factory=PodAttempt)
    line: str = ""
    """For the pod's log: why it does not get its saved work."""
    is_refused: bool = False
    """Whether the pod is to exit with 3, as when that is the snapshot for which its user has asked."""


@dataclass(frozen=True, slots=True)
class PodSignalOrder:
    """What a pod is to do with its stop signal."""

    save: SaveState | None
    """The signal is held while this is open."""
    returns: bool
    """As `stop_signal.run_returns`."""
    size: int
    seconds_after_signal: float


@dataclass(frozen=True, slots=True)
class PodRunControl:
    """Answers a wrapped pod's questions from its run's record. `decisions.py` explains the terms.

    Every method raises a CwError while the API server is away. The pod then asks again.

    :param namespace: the Kubernetes namespace of the agents.
    :param gpu_variables: returns what this node has published for a GPU job of so many pods.
    """

    api: KubernetesApi
    documents: PodRunDocuments
    namespace: str
    gpu_variables: Callable[[int], dict[str, str]] = field(default=lambda _: {})

    def start(self, pod: AskingPod, waited: float) -> PodStartOrder:
        """Tell a pod how to start. `waited` is the seconds since it began to ask."""
        began = runtime.time() - waited
        has_joined_run = bool(pod.run)
        if has_joined_run:
            record = self.documents.find(pod.namespace, pod.run)
            if record is None or is_over(record.run, self._read):
                # Uninstalling our Helm chart removes the records, although the run goes on.
                goes_on = pod.attempt.may_start and not pod.must_resume and self.is_uninstalled()
                return PodStartOrder(PodStart.PLAIN if goes_on else PodStart.OVER, attempt=pod.attempt)
            order = self._decide(pod, record, pod.rank, began)
            is_outdated = order.answer is PodStart.RUN and self._is_outdated(pod, order.record or record)
            return replace(order, answer=PodStart.PLAIN) if is_outdated else order
        order = self._join(pod, waited)
        if order.record is None:
            return order
        return self._decide(replace(pod, attempt=order.attempt), order.record, order.rank, began)

    def _is_outdated(self, pod: AskingPod, record: PodRunRecord) -> bool:
        """Return whether a rolling update has yet to replace a pod. If its job became part of a snapshot, its
        successor would resume the old program.
        """
        if owner_kind_at(record.run.owner_path) is not STATEFUL_SET:
            return False
        pod_object = self._read(pod_path(pod.namespace, pod.name))
        return pod_object is None or member_of(pod_object, self._read).run.template != record.run.template

    def must_delay_init_containers(self, namespace: str, name: str) -> bool:
        """Return whether a new pod has init containers, and a pod of its run may still be being saved.

        A Job makes the next pod as soon as the old one is deleted. Its init containers could then delete or
        rewrite the files of a job that is in the middle of its save.

        Otherwise its containers are about to start, and that is noted in the run's record: the pod may be
        gone again before the run is restored.
        """
        pod_object = self._read(pod_path(namespace, name))
        if _is_deleted(pod_object):
            return False
        has_init_containers = bool(pod_object["spec"].get("initContainers"))
        if not has_init_containers and len(pod_object["spec"]["containers"]) == 1:
            return False
        run = member_of(pod_object, self._read).run
        record = self.documents.find(namespace, run.name)
        if record is None or record.generation.state != "adopted":
            return False
        now = runtime.time()
        if has_init_containers and is_any_leaving(self._selected(pod_path(namespace), run), now):
            return True
        self.documents.change_generation(
            namespace,
            run.name,
            record.job,
            lambda stored: replace(stored, restarted_at=stored.restarted_at or now),
        )
        return False

    def stop(self, pod: AskingPod, signal: PodSignal) -> PodSignalOrder:
        """Add a pod's stop signal to its run's save, and tell the pod what to do with it."""
        pod_object = self._read(pod_path(pod.namespace, pod.name))
        record = self.documents.find(pod.namespace, pod.run)
        generation = None
        if record and self._may_be_resumed(record, pod_object):
            labels = self._node_labels(pod_object) if stop_signal.may_lose_node(signal, pod_object) else {}
            notice = stop_signal.notice_of(signal, pod_object, labels)
            takes = None if record.generation.eviction_stage else self.documents.takes_of(record.job)
            cost = takes.save_cost() if takes else None
            generation = self.documents.change_generation(
                pod.namespace,
                pod.run,
                pod.job,
                lambda stored: stop_signal.at_stop_signal(stored, notice, cost, runtime.time()),
            )
        save = generation.save if generation else None
        return PodSignalOrder(
            save,
            returns=generation is not None and stop_signal.run_returns(generation),
            size=record.run.size if record else 1,
            seconds_after_signal=stop_signal.seconds_after_signal(signal, pod_object, save),
        )

    def _may_be_resumed(self, record: PodRunRecord, stopped_pod: Any) -> bool:
        read = cache(self._read)
        if is_over(record.run, read):  # as when its user deletes it
            return False
        if record.generation.eviction_stage or stopped_pod is None:
            return True
        if read_switch(self.documents.store).is_off:
            return False
        member = member_of(stopped_pod, read)
        # An elastic job that is scaled down gets no pod again, and its other pods go on.
        if member.run.is_elastic and member.run.size != record.run.size:
            return False
        # Nor does any other, whose saved pods would wait for ever. One that is scaled to 0 is suspended.
        if member.run.name == record.run.name and 0 < member.run.size < record.run.size:
            return False
        # Our exit status after a save would fail the owner, which a handler's 0 completes.
        no_retry = member.no_retry
        return not (no_retry and no_retry.is_happening)

    def _node_labels(self, pod_object: Any) -> dict[str, str]:
        with dropping(KubernetesApiError):  # a save must not wait for them
            return self._labels_of_node(pod_object["spec"]["nodeName"])
        return {}

    def zone_of(self, node: str) -> str:
        """Return a node's zone, as the agents' cluster file has it; empty if it has none."""
        return self._labels_of_node(node).get(_ZONE_LABEL, "")

    def _labels_of_node(self, node: str) -> dict[str, str]:
        return self.api.get(f"/api/v1/nodes/{node}", labels_of) or {}

    def returns(self, pod: AskingPod) -> bool:
        """Return whether a pod whose job has just exited is to hide that, because its run will be resumed."""
        record = self.documents.find(pod.namespace, pod.run)
        if record is None or record.job != pod.job:
            return False
        generation = record.generation
        if generation.eviction_stage or not pod.has_stop_signal:
            return stop_signal.run_returns(generation)
        # Its signal may have come while the API server failed, and not be recorded yet.
        can_resume = generation.state == "adopted" and generation.has_snapshot
        return can_resume and self._may_be_resumed(record, self._read(pod_path(pod.namespace, pod.name)))

    def volumes_of(self, pod: AskingPod) -> dict[str, VolumeKind]:
        pod_object = self._read(pod_path(pod.namespace, pod.name))
        return volume_kinds(pod_object) if pod_object else {}

    def note_end(self, pod: AskingPod) -> None:
        is_deleted = _is_deleted(self._read(pod_path(pod.namespace, pod.name)))
        mark_ended = partial(stop_signal.at_own_end, now=runtime.time(), is_deleted=is_deleted)
        self.documents.change_generation(pod.namespace, pod.run, pod.job, mark_ended)

    def note_unasked_start(self, pod: AskingPod) -> str:
        """Give up the saved work of a run, one of whose pods has started without our answer. Return the line
        for that pod's log.
        """
        record = self._join(pod).record
        if record is None:
            return ""
        why = f"pod {pod.name} has got no answer from its node's driver"

        def give_up(stored: PodRunRecord) -> tuple[PodStart, PodRunRecord]:
            # Otherwise another pod was faster.
            if stored.generation.state == "adopted" or stored.request.stage == "asked":
                stored = stored.anew(runtime.time(), why, OutcomeCause.NOT_RESUMED_IN_TIME)
            return PodStart.PLAIN, stored

        return self._order(pod, record.run, give_up).line

    def report(self, pod: AskingPod, reason: UnprotectedReason) -> None:
        _log.info("pod %s/%s is not protected: %s", pod.namespace, pod.name, reason.code)
        post_event(
            self.api,
            pod.namespace,
            pod.name,
            EventReason.UNPROTECTED,
            pod_event_text(reason),
            once=reason.code,
        )

    def report_changed_container(self, pod: AskingPod) -> None:
        text = "A restore has changed this container's files. It exits, so that a new one starts the command."
        _log.info("pod %s/%s: %s", pod.namespace, pod.name, text)
        post_event(self.api, pod.namespace, pod.name, EventReason.STARTED_ANEW, text, once="changed")

    def is_uninstalled(self) -> bool:
        """Return whether the namespace with the runs' records is deleted.

        A refused request alone is no proof: an API server that is just starting refuses everybody.
        """
        return _is_deleted(self._read(f"/api/v1/namespaces/{runs_namespace(self.namespace)}"))

    def _read(self, path: str) -> Any:
        """Read an object past the server's cache, in which an owner that was just made would look deleted."""
        return self.api.get(path, dict, cached=False)

    def _join(self, pod: AskingPod, waited: float = math.inf) -> PodStartOrder:
        """Find a new container's run, and make the run's record if need be.

        If the result has a record, its answer is a placeholder, and `_decide` gives the real one.
        """
        pod_object = self._read(pod_path(pod.namespace, pod.name))
        # Such a container is about to be stopped. Its command could empty the files of saved work.
        if _is_deleted(pod_object):
            return PodStartOrder(PodStart.WAIT)
        read = cache(self._read)
        member = member_of(pod_object, read)
        request = resume_request(member.run, pod_object, read)
        if member.reason and request:
            text = way_back.refusal_line(member.run, request, decisions.why_unprotected(member.reason))
            self._announce(pod, EventReason.NOT_RESUMED, text)
            return PodStartOrder(PodStart.OVER, line=text, is_refused=True)
        if member.reason:
            return PodStartOrder(PodStart.PLAIN)
        run = replace(member.run, gpus=member.run.gpus or pod.has_gpu_devices)
        of_job = PodOfJob.read(pod_object, member.rank, read)
        if is_over(run, read):
            return PodStartOrder(PodStart.OVER if of_job.job or request else PodStart.PLAIN)
        awaits_status = of_job.is_status_behind and waited < STATUS_SECONDS
        if awaits_status or self._old_pod_still_runs(run):
            return PodStartOrder(PodStart.WAIT)
        namespace = partial(read, f"/api/v1/namespaces/{runs_namespace(self.namespace)}")
        pods = cache(partial(self._selected, pod_path(run.namespace), run))
        earlier = SavedWorkLookup(self.documents, run, read(run.owner_path), request, namespace, pods)
        if earlier.must_wait(waited):
            return PodStartOrder(PodStart.WAIT, rest=earlier.rest_seconds)

        def join_record(stored: PodRunRecord | None) -> PodRunRecord:
            is_same = stored is not None and stored.run.template == run.template
            if stored and is_same and not _has_found_gpus(stored, run):
                return stored
            no_retries = retries.why_left_alone(member.no_retry, read(run.owner_path))
            new_record = (
                PodRunRecord(run, no_retries) if no_retries else self._first_record(pod, run, pod_object)
            )
            new_record = replace(new_record, nccl_plugins=self._nccl_plugins(run, pod_object))
            if stored is None:
                return replace(new_record, generation=RunGeneration(since=runtime.time(), old_wrappers=()))
            if not is_same:
                stored = stored.anew(runtime.time(), "its size, image, command or variables were changed")
            return replace(
                new_record,
                generation=stored.generation,
                abandoned=stored.abandoned,
                last_number=stored.last_number,
                first_pods=stored.first_pods,
                request=stored.request,
            )

        def edit(stored: PodRunRecord | None) -> PodRunRecord:
            joined = of_job.with_first_pods(earlier.applied_to(join_record(stored), is_new=not stored), pods)
            variables = digests_for(joined, pod_object, pod.environment)
            return replace(joined, generation=joined.generation.with_variables(variables))

        record = self.documents.change(run.namespace, run.name, edit)
        assert record is not None
        return PodStartOrder(PodStart.WAIT, record, member.rank, attempt=of_job.attempt(record))

    def _old_pod_still_runs(self, run: PodRun) -> bool:
        """Return whether an edited run has an evicted pod left. Since we have held that pod's signal, its
        handler may still run, and would clean up the files of a new start (P10).
        """
        stored = self.documents.find(run.namespace, run.name)
        save = stored.generation.save if stored and stored.run.template != run.template else None
        now = runtime.time()
        if save is None or now > save.notice.deadline:
            return False
        return bool(census_of(self._selected(pod_path(run.namespace), run), [], now).evicted_at)

    def _nccl_plugins(self, run: PodRun, pod_object: Any) -> tuple[str, ...]:
        """Return the keys for NCCL's plugins that a run gets from its policy, also if it is not protected."""
        if not run.gpus or read_switch(self.documents.store).is_off:
            return ()
        policies = self._policies()
        owner = self._read(run.owner_path)
        return nccl_plugins_by_policy(run, pod_object, policies, owner) if policies else ()

    def _policies(self) -> PolicyDocument | None:
        """Return the policy file; None if it is not valid."""
        config = self._read(f"/api/v1/namespaces/{self.namespace}/configmaps/policy") or {}
        with dropping(PolicyFileError):
            return parse_policy(config.get("data", {}).get("policy.yaml", ""), Path("policy.yaml"))
        return None

    def _first_record(self, pod: AskingPod, run: PodRun, pod_object: Any) -> PodRunRecord:
        if read_switch(self.documents.store).is_off:
            return PodRunRecord(run, UnprotectedReason(SWITCHED_OFF))
        if pod.must_be_first_process:
            return PodRunRecord(run, UnprotectedReason("init-system"))
        shared_volume = empty_dir_of_sidecar(pod_object)
        if shared_volume:
            return PodRunRecord(run, UnprotectedReason("shared-empty-dir", shared_volume))
        policies = self._policies()
        if policies is None:
            return PodRunRecord(run, UnprotectedReason("not-selected", "the policy file is not valid"))
        owner = self._read(run.owner_path)
        record = with_annotations(record_by_policy(run, pod_object, policies, owner), pod_object, owner)
        return replace(record, gpu_variables=self.gpu_variables(run.size)) if run.gpus else record

    def _decide(self, pod: AskingPod, record: PodRunRecord, rank: int, began: float) -> PodStartOrder:
        census = self._census(record, began)
        # A first start waits for nothing of ours, and all its ranks must get the same answer.
        may_wait = record.reason is None and record.generation.state != "starting"
        is_off = may_wait and read_switch(self.documents.store).is_off

        def decide(stored: PodRunRecord) -> tuple[PodStart, PodRunRecord]:
            now = runtime.time()
            # The pod must join again, so that its variables are compared with those of the snapshot.
            if (record.request.stage, stored.request.stage) == ("asked", "granted"):
                return PodStart.WAIT, stored
            current = decisions.with_census(stored, census) if census else stored
            current = decisions.switched_off(current, now) if is_off else current
            if record.run.is_mpi_job:
                current = decisions.reopened(current, now)
            decision = decisions.decide_start(current, now - began, now)
            noted = decisions.with_wrapper(decision.record, rank, withholds_exit=pod.withholds_exit)
            return decision.answer, noted

        return replace(self._order(pod, record.run, decide), rank=rank)

    def _order(
        self, pod: AskingPod, run: PodRun, decide: Callable[[PodRunRecord], tuple[PodStart, PodRunRecord]]
    ) -> PodStartOrder:
        """Decide on the pod's start within one update of the run's record.

        Every wrapped start in place of saved work passes through here, whichever write has begun its
        generation. So each container gets its line, and the first its Event (P18).
        """
        answer = PodStart.WAIT
        is_first = False

        def apply_decision(stored: PodRunRecord | None) -> PodRunRecord | None:
            nonlocal answer, is_first
            if stored is None:
                return None
            answer, record = decide(stored)
            generation = record.generation
            has_news = record.request.refusal or (answer.runs_command and generation.why_anew)
            is_first = bool(has_news) and not generation.is_announced
            return replace(record, generation=replace(generation, is_announced=True)) if is_first else record

        stored = self.documents.change(pod.namespace, run.name, apply_decision)
        if stored is None:
            return PodStartOrder(PodStart.WAIT)
        request = stored.request
        if request.refusal:
            text = way_back.refusal_line(run, request.text, request.refusal.why, request.fix)
            if is_first:
                self._announce(pod, EventReason.NOT_RESUMED, text)
            return PodStartOrder(PodStart.OVER, line=text, is_refused=True)
        if answer.runs_command and not pod.attempt.may_start:
            # The training operator would replace a pod that exits with 143.
            is_refused = owner_kind_at(run.owner_path).restarts is not None
            return PodStartOrder(PodStart.OVER, line=self._report_failure(pod, stored), is_refused=is_refused)
        if not (answer.runs_command and stored.generation.why_anew):
            return PodStartOrder(answer, stored, attempt=pod.attempt)
        text = way_back.start_line(stored)
        if is_first:
            self._announce(pod, EventReason.STARTED_ANEW, text)
        return PodStartOrder(answer, stored, attempt=pod.attempt, line=text)

    def _announce(self, pod: AskingPod, reason: EventReason, text: str) -> None:
        _log.warning("namespace %s: %s", pod.namespace, text)
        post_event(self.api, pod.namespace, pod.name, reason, text)

    def _report_failure(self, pod: AskingPod, record: PodRunRecord) -> str:
        why = record.generation.why_anew or "it has no snapshot"
        if record.reason:
            why = decisions.why_unprotected(record.reason)
        text = f"{record.run.title} can't be resumed: {why}. It allows no retry, so this pod fails."
        self._announce(pod, EventReason.NOT_RESUMED, text)
        return text

    def _census(self, record: PodRunRecord, began: float) -> PodCensus | None:
        """List the run's pods, unless another pod's driver has just begun to."""
        now = runtime.time()
        run = record.run
        if not decisions.needs_census(record, now, began):
            return None

        def claim_census(stored: RunGeneration) -> RunGeneration:
            is_first = stored.census_claimed_at == record.generation.census_claimed_at
            return replace(stored, census_claimed_at=now) if is_first else stored

        generation = self.documents.change_generation(run.namespace, run.name, record.job, claim_census)
        if generation is None or generation.census_claimed_at != now:
            return None
        return census_of(self._selected(pod_path(run.namespace), run), self._jobs_of(run), now)

    def _jobs_of(self, run: PodRun) -> list[Any]:
        kind = owner_kind_at(run.owner_path)
        if kind is JOB:
            job = self._read(run.owner_path)
            return [job] if job else []
        # A JobSet's Jobs have the labels of their pods.
        return self._selected(JOB.path(run.namespace), run) if kind is JOB_SET else []

    def _selected(self, path: str, run: PodRun) -> list[Any]:
        objects = self.api.get(
            path, lambda listing: list(listing["items"]), cached=False, labelSelector=run.selector
        )
        return objects or []


def _has_found_gpus(stored: PodRunRecord, run: PodRun) -> bool:
    """Return whether a pod has GPUs under an unknown name, while the run's first pod had none."""
    return run.gpus and not stored.run.gpus and stored.generation.state == "starting"


def _is_deleted(api_object: Any) -> bool:
    return api_object is None or "deletionTimestamp" in api_object["metadata"]
