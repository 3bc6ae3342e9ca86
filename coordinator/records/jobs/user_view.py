"""The job records as one ordinary user sees them: other owners' jobs don't exist.

Each read checks the owner. So the record that an operation acts on is one that was checked, even if the job's
id passes to another owner meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore, JobRecords
from cw_snapshot.coordinator.records.jobs.ids import is_shared
from cw_snapshot.coordinator.records.jobs.local import (
    JobNotFoundError,
    JobStore,
    JobView,
    read_records,
    tree_store,
    tree_stores,
)
from cw_snapshot.coordinator.records.jobs.storage.documents import JobDocuments
from cw_snapshot.coordinator.records.owners import of_uid, owner_of
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.errors import CwError, ExitCode


class JobIdTakenError(CwError):
    """The job id {job} now belongs to another owner's job.

    Fix: to start a new job, choose another job id. To restore your old job of that id, ask an administrator.
    """

    code = "job-id-taken"
    exit_code = ExitCode.NOT_PERMITTED


def blocks_id(job: JobView | ClusterJob, claimant: str) -> bool:
    """Return whether an existing job prevents the owner `claimant` from using its id.

    Another owner's job does, even after it has ended. The exception is an ended job whose id begins with the
    name of both owners, which can happen if a user and a Kubernetes namespace have the same name.
    """
    if isinstance(job, JobView):
        job_id = job.record.id
        owner = owner_of(job.record)
        has_ended = not job.runs
    else:
        job_id = job.id
        owner = owner_of(job)
        has_ended = job.stopped or job.stop_asked

    if owner == claimant:
        return False
    if not has_ended:
        return True
    return not is_shared(job_id, owner, claimant)


class _UserClusterJobStore(ClusterJobStore):
    """The records of one owner's jobs on several nodes."""

    def __init__(self, state_dir: Path, owner: str, settings: Settings | None) -> None:
        super().__init__(state_dir, partial(open_store, settings) if settings else None)
        self._owner = owner

    def _is_visible(self, record: ClusterJob) -> bool:
        return owner_of(record) == self._owner

    def _refuse_replacing(self, record: ClusterJob) -> None:
        if blocks_id(record, self._owner):
            raise JobIdTakenError(job=record.id)

    def _documents_to_hold(self, job: str) -> JobDocuments:
        # A lock that can expire writes to the job's entry. A user must not do that to another's job.
        if self.locks_expire:
            self.refuse_foreign(job)
        return super()._documents_to_hold(job)

    def names(self) -> list[str]:
        return [job.id for job in read_records(super().names(), self.find, lambda _: None) if job]

    def active(self, log: Callable[[str], None] = lambda _: None) -> list[ClusterJob]:
        # `log` is not passed on: the error of a damaged record could reveal another owner's job.
        return super().active()

    def refuse_foreign(self, job: str) -> None:
        """Raise JobIdTakenError if another owner's job blocks this id."""
        record = self._find_any(job)
        if record:
            self._refuse_replacing(record)


class UserJobRecords(JobRecords):
    """The job records of one uid. Other owners' jobs appear not to exist.

    :param settings: name the cluster's store; None for the state directory alone.
    """

    cluster: _UserClusterJobStore

    def __init__(
        self, state_dir: Path, uid: int, settings: Settings | None = None, tree: int | None = None
    ) -> None:
        super().__init__(state_dir, tree=tree)
        self._owner = of_uid(uid)
        self.cluster = _UserClusterJobStore(self.state_dir, self._owner, settings)

    def find(self, job: str) -> JobView:
        view = super().find(job)
        if owner_of(view.record) != self._owner:
            raise JobNotFoundError(job=job)
        return view

    def knows(self, job: str) -> bool:
        return any(read_records([job], self.find, lambda _: None))

    def all(self) -> list[JobView]:
        return list(read_records(super().names(), self.find, lambda _: None))

    def all_running(self, log: Callable[[str], None] = lambda _: None) -> list[JobView]:
        # `log` is not passed on: the error of a damaged record could reveal another owner's job.
        return super().all_running()

    def names(self) -> list[str]:
        return [view.record.id for view in self.all()]

    def refuse_if_running(self, job: str) -> None:
        """Check that a job does not run, and that its id is not another owner's. Every start and restore
        calls this under the job's lock.

        :raises JobIdTakenError: another owner's job, running or ended, has this id.
        """
        if super().knows(job) and blocks_id(super().find(job), self._owner):
            raise JobIdTakenError(job=job)
        self.cluster.refuse_foreign(job)
        super().refuse_if_running(job)


def running_jobs_of(state_dir: Path, owner: str) -> set[str]:
    """Return the jobs of one owner that run on this node, wholly or in part."""
    stores = (JobStore(state_dir), *tree_stores(state_dir).values())
    job_ids: set[str] = set()
    for store in stores:
        job_ids.update(view.record.id for view in store.all_running() if owner_of(view.record) == owner)
    return job_ids


def user_tree_store(state_dir: Path, tree: int, uid: int | None) -> JobStore:
    """Return this node's records of multi-node jobs' trees with the number `tree`: those of one uid, or all
    if `uid` is None.
    """
    if uid is None:
        return tree_store(state_dir, tree)
    return UserJobRecords(state_dir, uid, tree=tree)
