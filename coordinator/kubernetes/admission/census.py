"""Sums up the pods of one run, which is the pods that train together. Pure.

Our driver on each node decides from this census whether a new pod waits for a restore
(driver/decisions.py). A pod is wrapped if our webhook has put it behind cw-standby. Times are seconds
since 1970, and 0 means never.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any

from cw_snapshot.coordinator.kubernetes.admission.wrapping import (
    is_wrapped,
    labels_of,
    owner_kind_of_pod,
    training_container,
)
from cw_snapshot.coordinator.records.kubernetes.owners import JOB
from cw_snapshot.coordinator.records.kubernetes.run_record import PodCensus
from cw_snapshot.coordinator.schedulers.kubernetes.pods import MIGRATING, has_ended, true_conditions

LONGEST_INIT = 1800
"""The seconds for which init containers may hold up a restore. One may wait for a rank that waits for it."""
_REPLACE_STATUS = 143
"""A pod exits so for a new container."""
_UNSEEN_STATUS = 255
"""CRI-O gives this and the reason `Error` to a container whose end it has not seen, as after a reboot."""


def census_of(pods: Sequence[Any], jobs: Sequence[Any], now: float) -> PodCensus:
    """Return the counts and times by which the drivers decide whether a run can be resumed.

    :param jobs: the run's Jobs. They remember a completed index even when its pod is evicted and gone.
    """
    # `has_ended` also holds for a pod that is being deleted. Such a pod is `leaving` while it still runs.
    created = [pod for pod in pods if not has_ended(pod)]
    leaving = [pod for pod in pods if has_ended(pod) and pod["status"]["phase"] == "Running"]
    unwrapped_names = (pod["metadata"]["name"] for pod in created if not is_wrapped(pod))
    silent_nodes = (pod["spec"]["nodeName"] for pod in leaving if _is_on_silent_node(pod))
    return PodCensus(
        at=now,
        created=len(created),
        ready=sum(_should_be_ready(pod, now) for pod in created) + sum(map(_blocks_its_rank, pods)),
        has_finished_rank=any(map(_has_succeeded, jobs or pods)),
        unwrapped_at=max((created_at(pod) for pod in pods if not is_wrapped(pod)), default=0),
        unwrapped=next(unwrapped_names, ""),
        evicted_at=max(map(_deleted_at, leaving), default=0),
        overdue_node=next(silent_nodes, ""),
        is_migrating=any(MIGRATING in labels_of(pod) for pod in created),
        out_of_memory_at=_last_exit(pods, "OOMKilled"),
        failed_at=_last_exit(filter(_is_undisturbed, pods), "Error"),
        replaced_at=max(map(created_at, pods), default=0),
        oldest_at=min(map(created_at, created), default=now),
    )


def is_any_leaving(pods: Iterable[Any], now: float) -> bool:
    """Return whether a deleted pod still runs on a live node, within its grace period."""
    deleted = (pod for pod in pods if "deletionTimestamp" in pod["metadata"])
    running = (pod for pod in deleted if pod["status"]["phase"] == "Running" and not _is_on_silent_node(pod))
    return any(now < _seconds(pod["metadata"]["deletionTimestamp"]) for pod in running)


def _has_succeeded(pod_or_job: Any) -> bool:
    if "deletionTimestamp" in pod_or_job["metadata"]:  # its owner makes it again
        return False
    status = pod_or_job.get("status", {})
    return bool(status.get("succeeded")) or status.get("phase") == "Succeeded"


def _should_be_ready(pod: Any, now: float) -> bool:
    """Return whether a pod runs on a live node, or has spent too long in its init containers."""
    status = pod["status"]
    if status["phase"] == "Running":
        # The kubelet waits for up to five minutes before it restarts a container.
        is_backing_off = any("waiting" in container.get("state", {}) for container in _training_status(pod))
        return not (is_backing_off or _is_on_silent_node(pod))
    has_begun = any(init.get("containerID") for init in status.get("initContainerStatuses", ()))
    is_in_init = has_begun and "Initialized" not in true_conditions(pod)
    return is_in_init and now - _seconds(status["startTime"]) > LONGEST_INIT


def _blocks_its_rank(pod: Any) -> bool:
    """Return whether a failed pod has the name that its successor needs. An MPIJob and a Volcano Job may
    never delete it, so the wait for that must count towards `resume_wait`.
    """
    is_kept = pod["status"]["phase"] == "Failed" and "deletionTimestamp" not in pod["metadata"]
    return is_kept and owner_kind_of_pod(pod) not in (JOB, None)


def created_at(pod: Any) -> float:
    return _seconds(pod["metadata"]["creationTimestamp"])


def _is_on_silent_node(pod: Any) -> bool:
    """Return whether the pod's kubelet has stopped reporting.

    The node controller then clears only the condition `Ready`. A kubelet would clear `ContainersReady` too.
    """
    conditions = true_conditions(pod)
    return "ContainersReady" in conditions and "Ready" not in conditions


def _deleted_at(pod: Any) -> float:
    """Return when a pod's deletion began. Its `deletionTimestamp` is the end of the grace period."""
    metadata = pod["metadata"]
    return _seconds(metadata["deletionTimestamp"]) - int(metadata.get("deletionGracePeriodSeconds", 0))


def _is_undisturbed(pod: Any) -> bool:
    return "deletionTimestamp" not in pod["metadata"] and "DisruptionTarget" not in true_conditions(pod)


def _last_exit(pods: Iterable[Any], reason: str) -> float:
    return max((exited_at for pod in pods for exited_at in _exits(pod, reason)), default=0)


def _training_status(pod: Any) -> list[Any]:
    """Return the status of the pod's training container, as a list that is empty without one."""
    name = pod["spec"]["containers"][training_container(pod)]["name"]
    return [status for status in pod["status"].get("containerStatuses", ()) if status["name"] == name]


def _exits(pod: Any, reason: str) -> Iterator[float]:
    """Yield the times at which the pod's training container has exited for this reason."""
    for container in _training_status(pod):
        for state in ("state", "lastState"):
            termination = container.get(state, {}).get("terminated", {})
            # If one of these is the job's own status, its driver is told.
            if termination.get("exitCode") in (_REPLACE_STATUS, _UNSEEN_STATUS):
                continue
            if termination.get("reason") == reason and termination.get("finishedAt"):
                yield _seconds(termination["finishedAt"])


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
