"""Records of jobs that run on several nodes, in the state directory of the coordinator.

This module must be quick to import: every command about a job uses it to check whether the job is on several
nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.records.index import backfill
from cw_snapshot.coordinator.records.index.entries import JobIndex
from cw_snapshot.coordinator.records.jobs.local import (
    InvalidNameError,
    JobNotFoundError,
    JobStore,
    check_name,
    read_records,
)
from cw_snapshot.coordinator.records.liveness import lock_is_held
from cw_snapshot.coordinator.state import (
    BusyError,
    job_lock,
    make_private_dir,
    read_record,
    read_typed,
    write_json,
)
from cw_snapshot.errors import CwError


@dataclass(frozen=True, slots=True)
class ClusterJob:
    """The record of a job on several nodes, which describes its newest incarnation."""

    id: str
    incarnation: int
    nodes: list[str]
    """The node of each tree, in NODE_RANK order."""
    command: list[str]
    started: str
    user: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    restored_from: str = ""
    former_addresses: dict[str, str] = field(default_factory=dict)
    """Maps the IP addresses that the job had on earlier nodes, before a restore, to its current ones."""
    ends: float | None = None
    """When the job's Slurm allocation ends (its time limit), in seconds since 1970; None if that is
    unknown.
    """
    stopped: bool = False
    """Whether `cw-snapshot stop` has ended the job on every node that could still run it."""
    redirects: list[list[Any]] = field(default_factory=list)
    """The job's ports that migrations have moved to another node, oldest first. Each is [kind of socket,
    address that peers know, port, real address]. New connections to the known address and port are redirected
    to the real address.
    """
    aliases: list[list[Any]] = field(default_factory=list)
    """The job's UDP ports that have moved to another IP address in this incarnation, while peers still use
    the old one. Each is [kind of socket, address that peers know, port, real address]; see
    docs/internals/routes.md.
    """
    owner: str = ""
    """The job's owner, such as `uid:N` or `kubernetes:NAMESPACE`. If empty, the owner is the Unix user that
    the job runs as.
    """
    lease: float = 0
    """The term of the job's lease in seconds; 0 if it has none (docs/internals/leases.md)."""
    stop_asked: bool = False
    """Whether `stop` has begun or `take --stop` has ended the job, so that it must not be recovered."""
    leaving: list[str] = field(default_factory=list)
    """The nodes that the job is being moved off, by a recovery or by a stop and restore. If this is set and
    the job is down, that move is unfinished.
    """

    first_started: str = ""
    """For a restored job, when `cw-snapshot run` first started it, in UTC and ISO 8601. Empty if unknown."""
    start_findings: list[dict[str, Any]] = field(default_factory=list)
    """The findings of the preflight checks when the job's trees were started, each as a JSON object."""
    first_nodes: list[str] = field(default_factory=list)
    """The node on which each tree was started, by whose addresses the job knows it. Empty until the job's
    first restore or migration.
    """

    @property
    def may_run_on(self) -> list[str]:
        """Return the nodes that must confirm that the job has ended before another incarnation begins."""
        return [] if self.stopped else self.nodes


def first_start_of(record: Mapping[str, Any]) -> str:
    """Return when `cw-snapshot run` first started the job of this record, in ISO 8601, or "" if that is
    unknown. Restores keep this time, so it tells the job from others that have used the same id.
    """
    return str(record.get("first_started" if record.get("restored_from") else "started", ""))


@dataclass(frozen=True, slots=True)
class OpenMigration:
    """The coordinator's record of an unfinished migration. It exists from just before the nodes prepare to
    commit (the phase YIELD) until every node has committed or aborted.
    """

    operation: str
    job: str
    decider: str
    nodes: list[str]
    """All nodes that take part in the migration."""
    after: dict[str, Any]
    """The job's record as it will be if the migration commits (outcome `went`)."""
    verdict: str = ""
    """The migration's outcome, `went` (committed) or `ended` (aborted). Empty until it is known and the job's
    record has been updated to match.
    """

    @property
    def job_after(self) -> ClusterJob:
        return ClusterJob(**self.after)


class ClusterJobStore:
    """The records of the jobs on several nodes, in the coordinator's state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "cluster-jobs"
        self.index = JobIndex(state_dir, "cluster-jobs", durable=True)
        self._own_change = partial(backfill.indexed_change, self.index, self._folder)

    def find(self, job: str) -> ClusterJob | None:
        return read_typed(self._folder / f"{check_name('job id', job)}.json", ClusterJob)

    def save(self, record: ClusterJob) -> None:
        make_private_dir(self._folder)
        with ExitStack() as around:
            if not record.stopped:
                around.enter_context(self.index.adding(record.id))
            with self._own_change():
                write_json(self._folder / f"{record.id}.json", asdict(record))
        if record.stopped:
            self.mark_inactive(record)

    def active(self, log: Callable[[str], None] = lambda _: None) -> list[ClusterJob]:
        """Return the records of the multi-node jobs that are not known to have ended. Asks no node, and reads
        no record of an ended job.

        :param log: gets the error of each damaged record.
        """
        found, stamp, now = set[str](), self.index.stamp, backfill.modification_time(self._folder)
        if now is not None and now != stamp:  # an older release may have written records
            since = stamp if stamp is not None and stamp < now else None
            written = partial(backfill.change_times, self._folder, ".json", since)
            found = backfill.backfill_index(self.index, now, written, self._has_ended)
        entries = self.index.entries()
        known = read_records(sorted({*entries, *found}), self.find, log)
        jobs = {job.id: job for job in known if job and not job.stopped}
        for job in entries.keys() - jobs.keys():
            self.index.drop(job, entries[job], partial(self._has_ended, job))
        return list(jobs.values())

    def _has_ended(self, job: str) -> bool:
        try:
            found = ClusterJobStore.find(self, job)  # whoever owns it
        except CwError as error:
            return isinstance(error, InvalidNameError)
        return found is None or found.stopped

    def mark_inactive(self, job: ClusterJob) -> None:
        """Remove a job from the index of jobs that may be running. Call it when none of its trees runs or is
        about to.
        """
        self.index.drop(job.id, self.index.entries().get(job.id, ()), lambda: self.find(job.id) == job)

    @contextmanager
    def _locked(self, job: str, suffix: str) -> Iterator[None]:
        with ExitStack() as held:
            with self._own_change():
                held.enter_context(job_lock(self._folder / f"{check_name('job id', job)}{suffix}", job))
            yield

    def lock(self, job: str) -> AbstractContextManager[None]:
        """Lock a job for a start, take or restore.

        :raises BusyError: it is already locked.
        """
        return self._locked(job, ".lock")

    def restart_lock(self, job: str) -> AbstractContextManager[None]:
        """Hold the lock that tells other commands that the job is being recovered, or stopped and restored on
        other nodes. Without it they would mistake the job's ended trees for a failure.

        :raises BusyError: another command is already recovering or restarting the job.
        """
        return self._locked(job, ".returning")

    def is_locked(self, job: str) -> bool:
        """Return whether some command holds the lock that a start, take or restore of the job needs."""
        return bool(lock_is_held(self._folder / f"{job}.lock"))

    def is_changing(self, job: str) -> bool:
        """Return whether some command holds a lock to start, take, restore, migrate or recover the job. If
        so, a tree that is missing may be about to appear, and must not count as lost.
        """
        return bool(lock_is_held(self._folder / f"{job}.returning")) or self.is_locked(job)

    def update(self, job: ClusterJob, **changes: Any) -> ClusterJob:
        """Change fields in a job's saved record, and return the new record. If the saved record is no longer
        that of the incarnation `job`, change nothing and return `job`.
        """
        now = self.find(job.id)
        if now is None or (now.incarnation, now.started) != (job.incarnation, job.started):
            return job
        self.save(now := replace(now, **changes))
        return now

    def mark_stop_requested(self, job: ClusterJob) -> ClusterJob:
        """Note in a job's record that a user has asked to stop this incarnation, so that it is not recovered.
        Return the updated record.

        A write error is ignored: a full disk must not keep a job from being stopped.
        """
        with suppress(OSError):
            job = self.update(job, stop_asked=True)
        return job

    def clear_leaving(self, job: ClusterJob) -> None:
        """Remove from a running job's record the note that it is being moved off some nodes (`leaving`),
        unless a command is still working on the job.

        A command that died before it could stop the job and restore it elsewhere leaves that note behind. It
        would make the job's next failure look like an unfinished move.
        """
        if not self.is_changing(job.id):
            with suppress(BusyError, OSError), self.lock(job.id):
                self.update(job, leaving=[])

    def roll_back(self, job: str, before: ClusterJob | None) -> None:
        """Put back a job's previous record after a new incarnation failed to start, or delete the record if
        there was none before. If a user asked to stop the job meanwhile, the record still says so.
        """
        if before is not None:
            now = self.find(job)
            self.save(replace(before, stop_asked=True) if now and now.stop_asked else before)
        else:
            (self._folder / f"{job}.json").unlink(missing_ok=True)

    def forget(self, job: str) -> None:
        """Delete the record and lock files of a job that has ended. The caller must hold the job's lock."""
        for kind in ("move", "json", "returning", "lock"):
            (self._folder / f"{check_name('job id', job)}.{kind}").unlink(missing_ok=True)

    def stopped_before(self, job: str, time: float) -> bool:
        """Return whether `stop` ended the job on all nodes before a time, in seconds since 1970."""
        record = self.find(job)
        return bool(record and record.stopped and (self._folder / f"{job}.json").stat().st_mtime < time)

    def mark_stopped(self, job: ClusterJob) -> None:
        """Record that this incarnation has ended everywhere."""
        if self.find(job.id) == job:  # nobody has begun another meanwhile
            self.save(replace(job, stopped=True))

    def _migration_path(self, job: str) -> Path:
        return self._folder / f"{check_name('job id', job)}.move"

    def save_migration(self, migration: OpenMigration) -> None:
        # Older versions fail at a field of `after` that they don't know.
        after = {k: v for k, v in migration.after.items() if k not in ("start_findings", "first_nodes")}
        with self._own_change():
            write_json(self._migration_path(migration.job), asdict(replace(migration, after=after)))

    def open_migration(self, job: str) -> OpenMigration | None:
        """Return the unfinished migration of the job's current incarnation, or None. A stopped job
        has none.
        """
        migration = read_record(self._migration_path(job), OpenMigration)
        now = self.find(job) if migration else None
        return (
            migration
            if migration and now and not now.stopped and now.incarnation == migration.after["incarnation"]
            else None
        )

    def record_outcome(self, migration: OpenMigration, outcome: str) -> None:
        """Record a migration's outcome. If it has committed, first update the job's record to the
        new nodes.
        """
        if outcome == "went" and self.open_migration(migration.job) and (now := self.find(migration.job)):
            after = replace(migration.job_after, first_nodes=now.first_nodes or now.nodes)
            self.save(replace(after, stop_asked=now.stop_asked, start_findings=now.start_findings))
        self.save_migration(replace(migration, verdict=outcome))

    def close_migration(self, job: str) -> None:
        with self._own_change():
            self._migration_path(job).unlink(missing_ok=True)

    def names(self) -> list[str]:
        """Return the ids of all multi-node jobs that have a record in this state directory, including ended
        ones. The cost grows with their number.
        """
        return sorted(path.stem for path in self._folder.glob("*.json")) if self._folder.is_dir() else []


class JobRecords(JobStore):
    """All jobs that were started from this state directory: here, and on nodes of a cluster."""

    def __init__(self, state_dir: Path) -> None:
        super().__init__(state_dir)
        self.cluster = ClusterJobStore(state_dir)

    def on_nodes(self, job: str) -> ClusterJob | None:
        """Return the record of the multi-node job with this id. Return None if there is none, or if the id
        has since been reused for a job on this node alone.
        """
        known = self.cluster.find(job)
        with suppress(JobNotFoundError):
            if known is not None and self.find(job).record.started > known.started:
                return None
        return known
