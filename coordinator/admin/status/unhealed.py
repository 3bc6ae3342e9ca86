"""Reads what policy runners have saved about the jobs that they can't heal, for `status`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.caller_context import ordinary_uid
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.jobs.documents import (
    HEALING,
    SCHEDULES,
    LocalPolicyState,
    PolicyStateStorage,
    cluster_documents,
)
from cw_snapshot.coordinator.policy.jobs.obstacles import Obstacle
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.errors import CwError

_FOR_ROOT = "only root sees the details, which may name other users' jobs"


def unhealed_jobs(
    settings: Settings, records: JobRecords, only: str | None, warn: Callable[[str], None], *, on_nodes: bool
) -> Iterator[tuple[str, Obstacle]]:
    """Yield each obstacle of the jobs that may be running, with the job's id.

    :param records: those that the caller may see.
    :param only: the id of the one job to look at.
    :param on_nodes: whether to include the jobs on a cluster's nodes.
    """
    local_jobs = [view.record.id for view in records.all_running()]
    local_documents = LocalPolicyState(settings.state_dir)
    for job in local_jobs:
        if only in (None, job):
            yield from _saved_obstacles(local_documents, SCHEDULES, "story", job)
    if only in local_jobs or not on_nodes:  # a job of this machine needs no store
        return

    try:
        documents = cluster_documents(settings)
        for record in records.cluster.active():
            if only in (None, record.id) and not record.stop_asked:
                if record.id not in local_jobs:  # pods are taken by the runner on their first node
                    yield from _saved_obstacles(local_documents, SCHEDULES, "story", record.id)
                for job, obstacle in _saved_obstacles(documents, HEALING, "chart", record.id):
                    yield job, obstacle if ordinary_uid() is None else replace(obstacle, message=_FOR_ROOT)
    except CwError as error:
        warn(f"could not check whether the jobs on nodes can be healed. {error.message}")


def _saved_obstacles(
    documents: PolicyStateStorage, folder: str, part: str, job: str
) -> list[tuple[str, Obstacle]]:
    """Return the obstacles in a job's document of policy state.

    :param part: the document's key for the state: `story` in a schedule's, and `chart` in a healing's.
    """
    with dropping(StateDamagedError, LookupError, TypeError):  # no runner of this release has written it
        return [(job, Obstacle(**fields)) for fields in documents.read(folder, job)[part]["obstacles"]]
    return []
