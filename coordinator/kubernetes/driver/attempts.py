"""Keeps the failure rules that admission has given an owner from changing how often its command runs.

Those rules have the owner replace an evicted pod, and count no failure. The replacement is there to be
resumed. The owner is the pod's Job, or a workload of Kubeflow's training operator.

Invariant: in an owner without retries, only the first pod of each rank starts the command, and only once. Any
other pod that can't be resumed fails, and so the owner fails as it would have at the eviction. A suspension
is no failure, so an owner that is resumed has new first pods.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Any

from cw_snapshot.coordinator.kubernetes.admission.census import created_at
from cw_snapshot.coordinator.kubernetes.admission.retries import allows_no_retry
from cw_snapshot.coordinator.kubernetes.admission.runs import ReadOwner, pod_count
from cw_snapshot.coordinator.kubernetes.admission.wrapping import (
    FAILS_IF_REFUSED,
    added_policy_of,
    controller_of,
    owner_kind_of_pod,
)
from cw_snapshot.coordinator.records.kubernetes.owners import JOB
from cw_snapshot.coordinator.records.kubernetes.run_record import FirstPods, PodRunRecord
from cw_snapshot.coordinator.schedulers.kubernetes.pods import true_conditions

STATUS_SECONDS = 30
"""How long a pod waits for its Job's status to show it. The controller writes that after it has made pods."""


@dataclass(frozen=True, slots=True)
class PodAttempt:
    """What a pod's Job allows it. The pod gets this as options, and repeats it in its later questions."""

    has_added_policy: bool = False
    runs_once: bool = False
    has_run: bool = False
    """Whether the command of its rank may have run: in a pod that it replaces, or in this container."""

    @property
    def may_start(self) -> bool:
        return not (self.runs_once and self.has_run)

    @classmethod
    def from_options(cls, names: Collection[str]) -> PodAttempt:
        return cls("added-policy" in names, "runs-once" in names, "has-run" in names)

    def options(self) -> list[str]:
        flags = {"added-policy": self.has_added_policy, "runs-once": self.runs_once, "has-run": self.has_run}
        return [f"--{name}" for name, is_set in flags.items() if is_set]


@dataclass(frozen=True, slots=True)
class PodOfJob:
    """A new pod, as the API server has it.

    :param job: the pod's controller if that has no retries and our failure rules; otherwise None.
    """

    pod: Any
    rank: int
    job: Any

    @classmethod
    def read(cls, pod: Any, rank: int, read: ReadOwner) -> PodOfJob:
        """Call this only once `member_of` has accepted the pod's reference to its owner."""
        kind = owner_kind_of_pod(pod)
        if added_policy_of(pod) in ("", FAILS_IF_REFUSED) or not (kind and (kind is JOB or kind.restarts)):
            return cls(pod, rank, None)
        job = read(kind.path(pod["metadata"]["namespace"], controller_of(pod)["name"]))
        has_retries = job and kind is JOB and not allows_no_retry(job["spec"])
        return cls(pod, rank, None if has_retries else job)

    @property
    def is_status_behind(self) -> bool:
        if self.job is None:
            return False
        has_begun = self._status.get("active" if self._is_of_batch_job else "startTime")
        return not has_begun or "Suspended" in true_conditions(self.job)

    def attempt(self, record: PodRunRecord) -> PodAttempt:
        if self.job is None:
            return PodAttempt(has_added_policy=bool(added_policy_of(self.pod)))
        first_pods = self._first_pods(record)
        is_replacement = first_pods is not None and created_at(self.pod) > first_pods.created_until
        return PodAttempt(has_added_policy=True, runs_once=True, has_run=is_replacement)

    def with_first_pods(self, record: PodRunRecord, list_pods: Callable[[], list[Any]]) -> PodRunRecord:
        """Note the owner's first pods in the record, as far as they are known.

        :param list_pods: returns the pods of the run.
        """
        if self.job is None:
            return record
        noted = self._first_pods(record)
        if self._is_of_batch_job:
            noted = noted or self._all_of_job(record, list_pods)
        else:
            noted = self._with_own_rank(noted or FirstPods(self._job_start, 0, "0"))
        if noted is None:
            return record
        return replace(record, first_pods=record.first_pods | {self.job["metadata"]["name"]: noted})

    def _with_own_rank(self, noted: FirstPods) -> FirstPods:
        """The operator replaces a pod that is deleted before it runs, whatever the restartPolicy. So a rank's
        first pod is the first that asks.
        """
        ranks = int(noted.ranks, 16)
        if ranks >> self.rank & 1:
            return noted
        created_until = max(noted.created_until, created_at(self.pod))
        return FirstPods(noted.job_start, created_until, f"{ranks | 1 << self.rank:x}")

    def _all_of_job(self, record: PodRunRecord, list_pods: Callable[[], list[Any]]) -> FirstPods | None:
        """Return a Job's first pods, once it has made them all."""
        # Asking the status first keeps each pod of a large Job from listing all others.
        made_count = self._status.get("active", 0) + self._status.get("succeeded", 0)
        if made_count < min(record.run.size, pod_count(self.job["spec"])):
            return None
        pods = [pod for pod in list_pods() if controller_of(pod).get("uid") == self.job["metadata"]["uid"]]
        return FirstPods(self._job_start, max(map(created_at, [self.pod, *pods])))

    def _first_pods(self, record: PodRunRecord) -> FirstPods | None:
        noted = record.first_pods.get(self.job["metadata"]["name"])
        return noted if noted and noted.job_start == self._job_start else None

    @property
    def _is_of_batch_job(self) -> bool:
        return owner_kind_of_pod(self.pod) is JOB

    @property
    def _status(self) -> Any:
        return self.job.get("status", {})

    @property
    def _job_start(self) -> str:
        return f"{self.job['metadata']['uid']} {self._status.get('startTime', '')}"
