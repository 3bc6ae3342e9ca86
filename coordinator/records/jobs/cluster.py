"""Records of jobs that run on several nodes, in the state directory of the coordinator.

Light to import: every command about a job checks whether it is one of these.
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
    """A job on several nodes; what is known of its newest incarnation."""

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
    """Addresses of earlier allocations, and where they lead now (coordinator/operations/placement.py)."""
    ends: float | None = None
    """As in :class:`~cw_snapshot.coordinator.records.jobs.local.JobRecord`."""
    stopped: bool = False
    """`stop` has ended it on every node that can still run it."""
    redirects: list[list[Any]] = field(default_factory=list)
    """Ports that moves took elsewhere, oldest first: kind, address, port, and where new connections go."""
    aliases: list[list[Any]] = field(default_factory=list)
    """In the same form, the UDP ports that have moved in this incarnation (docs/internals/routes.md)."""
    owner: str = ""
    """See :mod:`owners`; empty if `user` tells."""
    lease: float = 0
    """The term of its lease in seconds; 0 if it has none (docs/internals/leases.md)."""
    stop_asked: bool = False
    """`stop` has begun, or `take --stop` has ended it, so the job must not be recovered."""
    leaving: list[str] = field(default_factory=list)
    """It is being restarted or recovered, away from these nodes. If it is down, that is still due."""

    first_started: str = ""
    """Of a restored job: `started` of the incarnation that `run` began. Empty if unknown."""
    start_findings: list[dict[str, Any]] = field(default_factory=list)
    """As in `JobRecord`, of all its trees."""

    @property
    def may_run_on(self) -> list[str]:
        """Nodes that must be asked before another incarnation begins."""
        return [] if self.stopped else self.nodes


def first_start_of(record: Mapping[str, Any]) -> str:
    """What the incarnations of one `run` have in common, from a job's record; empty if unknown."""
    return str(record.get("first_started" if record.get("restored_from") else "started", ""))


@dataclass(frozen=True, slots=True)
class OpenMigration:
    """A move from just before YIELD until every node has carried out its verdict."""

    operation: str
    job: str
    decider: str
    nodes: list[str]
    """All that take part."""
    after: dict[str, Any]
    """The job's record if the verdict is `went`."""
    verdict: str = ""
    """Set once the job's record agrees with it."""

    @property
    def job_after(self) -> ClusterJob:
        return ClusterJob(**self.after)


class ClusterJobStore:
    """Their records in the state directory of the coordinator."""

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

    def active(self, tell: Callable[[str], None] = lambda _: None) -> list[ClusterJob]:
        """The jobs that nobody has seen to end. Asks no node, and the others cost nothing.

        :param tell: gets the error of each damaged record.
        """
        found, stamp, now = set[str](), self.index.stamp, backfill.modification_time(self._folder)
        if now is not None and now != stamp:  # an older release may have written records
            since = stamp if stamp is not None and stamp < now else None
            written = partial(backfill.change_times, self._folder, ".json", since)
            found = backfill.backfill_index(self.index, now, written, self._has_ended)
        entries = self.index.entries()
        known = read_records(sorted({*entries, *found}), self.find, tell)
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
        """No tree of this record runs, or is about to: it is not :meth:`active` any more."""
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
        """Say that the job will be back, although its trees may end meanwhile.

        :raises BusyError: another command is bringing it back.
        """
        return self._locked(job, ".returning")

    def is_locked(self, job: str) -> bool:
        """Whether somebody holds :meth:`lock`."""
        return bool(lock_is_held(self._folder / f"{job}.lock"))

    def is_changing(self, job: str) -> bool:
        """Whether trees that are missing may be about to appear."""
        return bool(lock_is_held(self._folder / f"{job}.returning")) or self.is_locked(job)

    def update(self, job: ClusterJob, **changes: Any) -> ClusterJob:
        """Change fields of this incarnation's record, if it is still the newest. Returns that record."""
        now = self.find(job.id)
        if now is None or (now.incarnation, now.started) != (job.incarnation, job.started):
            return job
        self.save(now := replace(now, **changes))
        return now

    def mark_stop_requested(self, job: ClusterJob) -> ClusterJob:
        """Forbid recoveries of this incarnation, and return its record as :meth:`update` does. A full disk
        must not keep a job running, so it is no error."""
        with suppress(OSError):
            job = self.update(job, stop_asked=True)
        return job

    def clear_leaving(self, job: ClusterJob) -> None:
        """The job runs on. If the command that was to restart it has died, its next failure is its own."""
        if not self.is_changing(job.id):
            with suppress(BusyError, OSError), self.lock(job.id):
                self.update(job, leaving=[])

    def roll_back(self, job: str, before: ClusterJob | None) -> None:
        """Restore the previous record after an incarnation failed to start. A stop asked meanwhile holds."""
        if before is not None:
            now = self.find(job)
            self.save(replace(before, stop_asked=True) if now and now.stop_asked else before)
        else:
            (self._folder / f"{job}.json").unlink(missing_ok=True)

    def forget(self, job: str) -> None:
        """Remove the record of a job that has ended, and its locks. Hold :meth:`lock`."""
        for kind in ("move", "json", "returning", "lock"):
            (self._folder / f"{check_name('job id', job)}.{kind}").unlink(missing_ok=True)

    def stopped_before(self, job: str, time: float) -> bool:
        """Whether `stop` has ended it everywhere before a time, in seconds since 1970."""
        record = self.find(job)
        return bool(record and record.stopped and (self._folder / f"{job}.json").stat().st_mtime < time)

    def mark_stopped(self, job: ClusterJob) -> None:
        """Record that this incarnation has ended everywhere."""
        if self.find(job.id) == job:  # nobody has begun another meanwhile
            self.save(replace(job, stopped=True))

    def _migration_path(self, job: str) -> Path:
        return self._folder / f"{check_name('job id', job)}.move"

    def save_migration(self, move: OpenMigration) -> None:
        # Older versions fail at a field of `after` that they don't know.
        after = {name: value for name, value in move.after.items() if name != "start_findings"}
        with self._own_change():
            write_json(self._migration_path(move.job), asdict(replace(move, after=after)))

    def open_migration(self, job: str) -> OpenMigration | None:
        """The open move of the job's present incarnation, unless that was stopped."""
        move = read_record(self._migration_path(job), OpenMigration)
        now = self.find(job) if move else None
        return (
            move
            if move and now and not now.stopped and now.incarnation == move.after["incarnation"]
            else None
        )

    def record_outcome(self, move: OpenMigration, verdict: str) -> None:
        if verdict == "went" and self.open_migration(move.job) and (now := self.find(move.job)):
            self.save(replace(move.job_after, stop_asked=now.stop_asked, start_findings=now.start_findings))
        self.save_migration(replace(move, verdict=verdict))

    def close_migration(self, job: str) -> None:
        with self._own_change():
            self._migration_path(job).unlink(missing_ok=True)

    def names(self) -> list[str]:
        """All jobs ever started from here on nodes of a cluster. Costs as much as that history."""
        return sorted(path.stem for path in self._folder.glob("*.json")) if self._folder.is_dir() else []


class JobRecords(JobStore):
    """All jobs that were started from this state directory: here, and on nodes of a cluster."""

    def __init__(self, state_dir: Path) -> None:
        super().__init__(state_dir)
        self.cluster = ClusterJobStore(state_dir)

    def on_nodes(self, job: str) -> ClusterJob | None:
        """The job that this name means, if it is on nodes of a cluster. A name means the job started last."""
        known = self.cluster.find(job)
        with suppress(JobNotFoundError):
            if known is not None and self.find(job).record.started > known.started:
                return None
        return known
