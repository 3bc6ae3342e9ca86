"""The jobs of this node: their records, how they were started, whether they still run.

In the state directory:

    jobs/JOB/job.json        the record of the job's newest incarnation (`JobRecord`)
    jobs/JOB/lock            locked by the command that works on the job
    jobs/JOB/INCARNATION/    an incarnation's exit status and marker files
    trees/N/jobs/JOB/        the same, for tree number N of a multi-node job

A record does not say whether its job runs. `view_of` finds that out from the job's cw-init and exit status.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict, TypeVar

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.records.directory import (
    StateDamagedError,
    make_private_dir,
    read_json,
    read_typed,
    write_json,
)
from cw_snapshot.coordinator.records.jobs.errors import (
    JobNotRunningError,
    JobOutOfSightError,
    JobRunsError,
    PartOfJobError,
)
from cw_snapshot.coordinator.records.jobs.index.node_index import NodeJobIndex
from cw_snapshot.coordinator.records.jobs.migration_files import FOOTPRINT_FILE, PREPARED_FILE
from cw_snapshot.coordinator.records.liveness import (
    RUNNING_LOCK,
    absence_is_certain,
    lock_is_held,
    pid_namespace_of,
    process_alive,
    runs_elsewhere,
)
from cw_snapshot.coordinator.records.operation_records import JobBeingRestoredError, running_restore
from cw_snapshot.errors import CwError, ExitCode, LimitError, UsageError
from cw_snapshot.snapshot.kernel import procfs

if TYPE_CHECKING:
    from cw_snapshot.snapshot.findings import FindingJson
    from cw_snapshot.snapshot.process.launch import LaunchedTree

_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", re.ASCII)
MAX_LABELS = 256
LOST_WORK = "lost-work.json"
"""The name of the file, in an incarnation's folder, that says how much work a restored tree must repeat."""
ARRIVING = "arriving"
"""The name of the marker file, in an incarnation's folder, of a tree whose migration into a container of this
node is not committed.
"""
SIGNALLED = "signalled"
"""The name of the marker file, in an incarnation's folder, of a tree that was told to end. cw-init writes it
too.
"""

T = TypeVar("T")


class InvalidNameError(CwError):
    """{value!r} can't be a {what}.

    Fix: use letters, digits, dot, underscore and dash, at most 64, beginning with a letter or digit.
    """

    code = "bad-identity"
    exit_code = ExitCode.USAGE


class JobNotFoundError(CwError):
    """There is no job {job!r}.

    Fix: `cw-snapshot ps --all` lists the jobs that are known on this machine. Without a cluster store, run
    the command where the job was started; for containers, on the node of rank 0.
    """

    code = "job-not-found"
    exit_code = ExitCode.NOT_FOUND


def check_name(what: str, value: str) -> str:
    """Return `value` if it is a valid job id, label or snapshot name, or raise `InvalidNameError`."""
    if not _NAME_PATTERN.fullmatch(value):
        raise InvalidNameError(what=what, value=value)
    return value


def parse_labels(texts: Iterable[str]) -> dict[str, str]:
    """Parse labels of the form `k=v`."""
    labels = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals:
            raise UsageError(what=f"--label {text!r} is not of the form key=value")
        labels[check_name("label", key)] = check_name("label value", value)
    if len(labels) > MAX_LABELS:
        raise LimitError("labels of a job", str(MAX_LABELS), str(len(labels)), "give fewer.")
    return labels


class ExitStatusJson(TypedDict):
    """The file that cw-init writes at a job's end."""

    exit_code: int
    signal: int
    ended: int
    """In seconds since 1970."""


class JobState(Enum):
    RUNNING = "running"
    ENDED = "ended"
    """The job has ended, and its cw-init has recorded the exit status."""
    LOST = "lost"
    """The job is gone without an exit status: its cw-init was killed, or the machine was restarted."""
    ELSEWHERE = "elsewhere"
    """The job runs, but its recorded pids are not valid in this process's pid namespace: the job is in
    another container, or this command runs inside the job.
    """


@dataclass(frozen=True, slots=True)
class JobRecord:
    """The record of a job on this node, which describes its newest incarnation."""

    id: str
    incarnation: int
    """The incarnation's number: 0 for the first start, and one more after each restore or fresh start."""
    command: list[str]
    folder: str
    log: str
    status: str
    """The file to which cw-init writes the job's exit status."""
    init: int
    """The pid of the job's cw-init."""
    init_starttime: int
    root: int
    """The pid of the job's root process, inside the job's own pid namespace."""
    boot: str
    """The kernel's boot id when this incarnation started."""
    started: str
    """When this incarnation started, in UTC and ISO 8601."""
    user: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    restored_from: str = ""
    ends: float | None = None
    """When the job's Slurm allocation ends (its time limit), in seconds since 1970; None if that is
    unknown.
    """
    space: int = 0
    """The inode of the pid namespace in which the recorded pid of cw-init is valid; 0 in records of older
    versions.
    """
    inside: int = 0
    """Inode of the job's own pid namespace."""
    owner: str = ""
    """The job's owner, such as `uid:N` or `kubernetes:NAMESPACE`. If empty, the owner is the Unix user that
    the job runs as.
    """
    standby: str = ""
    """For a job in a container, the pid and start time of its cw-standby, as PID-STARTTIME. A job that the
    standby started from the beginning has no cw-init, so the record's fields for cw-init then describe the
    standby too.
    """
    former_addresses: dict[str, str] = field(default_factory=dict)
    """Maps the IP addresses that the job had before a restore to its current ones, for a job in a container
    with its own network namespace.
    """
    first_addresses: dict[str, str] = field(default_factory=dict)
    """For a tree that has moved into a container: maps its addresses to those that it had at its start."""
    start_findings: list[FindingJson] = field(default_factory=list)
    """The preflight findings from the start of this incarnation; see :mod:`start_findings`."""
    mentioned_paths: list[str] = field(default_factory=list)
    """The paths in the variables that `run` has given the job. It may write there."""
    set_aside: list[int] = field(default_factory=list)
    """The inode numbers of the checkpoints that were aside when this tree was restored. They may return
    after a take, and a restore of that snapshot must then move them again.
    """
    first_started: str = ""
    """For a restored job, when its run began from the top, in UTC and ISO 8601. Empty if unknown."""
    ranks: int | None = None
    """The value of `--nproc-per-node`: 0 without that option, and None if it is unknown."""

    @property
    def root_pid(self) -> int:
        """Return the pid of the job's root process, as seen from this process's pid namespace."""
        from cw_snapshot.snapshot.process.launch import host_pid  # late: most commands need no criu

        return host_pid(self.init, self.root)


@dataclass(frozen=True, slots=True)
class JobView:
    """A job's record together with its current state."""

    record: JobRecord
    state: JobState
    exit_code: int | None = None
    signal: int = 0

    @property
    def runs(self) -> bool:
        """Return whether the job is running, even if its processes are not visible from here."""
        return self.state in (JobState.RUNNING, JobState.ELSEWHERE)

    def require_visible(self) -> None:
        """Raise if the job runs, but its recorded pids belong to another pid namespace than this process's,
        so that it can't be signalled or taken from here.

        :raises JobOutOfSightError: the job is in another container or on another machine.
        :raises PartOfJobError: this command runs inside the job.
        """
        if self.state is not JobState.ELSEWHERE:
            return
        own_namespace = (procfs.own_pid_namespace(), procfs.boot_id())
        if (self.record.inside, self.record.boot) == own_namespace:
            raise PartOfJobError(job=self.record.id)
        raise JobOutOfSightError(job=self.record.id)

    def describe(self) -> str:
        if self.state is JobState.ENDED:
            return f"ended by signal {self.signal}" if self.signal else f"ended with status {self.exit_code}"
        return str(self.state.value)


def now_text() -> str:
    return runtime.now().isoformat(timespec="seconds")


class JobStore:
    """The records of this node's jobs in a state directory, one folder for each job."""

    def __init__(self, state_dir: Path, tree: int | None = None) -> None:
        """:param tree: open the records of multi-node jobs' trees with this number; see `tree_store`."""
        self._holds_trees = tree is not None
        self.state_dir = state_dir / "trees" / str(tree) if self._holds_trees else state_dir
        self._jobs = self.state_dir / "jobs"
        self.index = NodeJobIndex(self.state_dir, self._has_ended)

    def folder(self, job: str) -> Path:
        return self._jobs / check_name("job id", job)

    def lock_path(self, job: str) -> Path:
        return self.folder(job) / "lock"

    def find(self, job: str) -> JobView:
        """Return a job's record and current state.

        :raises JobNotFoundError: no such job was ever started here.
        """
        record = read_typed(self.folder(job) / "job.json", JobRecord)
        if record is None:
            raise JobNotFoundError(job=job)
        return view_of(record)

    def knows(self, job: str) -> bool:
        """Return whether a job of that id was ever started here."""
        return (self.folder(job) / "job.json").exists()

    def running(self, job: str) -> JobRecord:
        """Return the record of a job that runs.

        :raises JobNotRunningError: the job does not run.
        :raises JobBeingRestoredError: a restore of the job is still in progress.
        :raises JobOutOfSightError, PartOfJobError: it runs, but its pids are not valid in our pid namespace.
        """
        runs = self.knows(job) and self.find(job).runs
        if not runs:
            operation = running_restore(self._jobs.parent, job)
            if operation:
                raise JobBeingRestoredError(job=job, operation=operation)
        view = self.find(job)
        view.require_visible()
        if view.state is not JobState.RUNNING:
            raise JobNotRunningError(job=job, state=view.describe())
        return view.record

    def refuse_if_running(self, job: str) -> None:
        """Check that a job does not run, because two incarnations would write to the same files.

        :raises JobRunsError, JobOutOfSightError, PartOfJobError: it runs.
        """
        with dropping(JobNotFoundError):
            view = self.find(job)
            view.require_visible()
            if view.state is JobState.RUNNING:
                raise JobRunsError(job=job, incarnation=view.record.incarnation, pid=view.record.init)

    def names(self) -> list[str]:
        """Return the ids of all jobs ever started on this node. The cost grows with their number."""
        return sorted(folder.name for folder in self._jobs.iterdir()) if self._jobs.is_dir() else []

    def all(self) -> list[JobView]:
        return list(read_records(self.names(), self.find))

    def all_running(self, log: Callable[[str], None] = lambda _: None) -> list[JobView]:
        """Return the running jobs, without reading the records of ended ones.

        :param log: gets the error of each damaged record.
        """
        entries = self.index.jobs()
        running_views = {view.record.id: view for view in read_records(entries, self.find, log) if view.runs}
        for job in entries.keys() - running_views.keys():
            self.index.drop_if_ended(job, entries[job])
        return list(running_views.values())

    def _has_ended(self, job: str) -> bool:
        """Return whether a job, whoever owns it, has certainly ended, and has no unfinished migration that
        this node's agent must still complete or undo.
        """
        if not _NAME_PATTERN.fullmatch(job):
            return True
        try:
            view = JobStore.find(self, job)  # a subclass's `find` may hide other owners' jobs
            record = view.record
            lost = view.state is JobState.LOST and absence_is_certain(
                Path(record.status), record.boot, record.space
            )
            if not (lost or view.state is JobState.ENDED):
                return False
        except JobNotFoundError:
            pass
        except Exception as error:  # a damaged record may have any shape
            log_unexpected(error, file_only=True)
            return False

        # Only trees of multi-node jobs migrate.
        if not self._holds_trees:
            return True
        # Check the lock before the migration's files, which the lock's holder may be about to write.
        if lock_is_held(self.lock_path(job)):
            return False
        return not any((self.folder(job) / name).exists() for name in (PREPARED_FILE, FOOTPRINT_FILE))

    def next_incarnation(self, job: str, least: int = 0) -> tuple[int, Path]:
        """Create the folder for a new incarnation of a job that does not run. Return its number and the
        folder.

        :param least: the number is not below this one.
        :raises JobRunsError: it is running.
        """
        # Imported here, so that `ps` does not have to load it.
        from cw_snapshot.snapshot.files.records import OLD_COPIES

        self.refuse_if_running(job)
        self.index.before_start(job)
        # Delete earlier incarnations' copies of files. Snapshots contain the copies that they need.
        for copies in self.folder(job).glob(f"*/{OLD_COPIES}"):
            shutil.rmtree(copies, ignore_errors=True)
        incarnation = self.free_incarnation(job, least)
        return incarnation, make_private_dir(self.folder(job) / str(incarnation))

    def free_incarnation(self, job: str, least: int) -> int:
        """Return the first incarnation number from `least` on that no earlier incarnation, or failed start,
        has used.
        """
        incarnation = least
        with dropping(JobNotFoundError):
            incarnation = max(least, self.find(job).record.incarnation + 1)
        while (self.folder(job) / str(incarnation)).exists():
            incarnation += 1
        return incarnation

    def save(self, record: JobRecord) -> None:
        make_private_dir(self.folder(record.id))
        with self.index.adding(record.id):
            write_json(self.folder(record.id) / "job.json", asdict(record))

    def forget(self, job: str) -> None:
        """Remove a job's record, but not its logs."""
        (self.folder(job) / "job.json").unlink(missing_ok=True)


def read_records(
    names: Iterable[str], find: Callable[[str], T], log: Callable[[str], None] = lambda _: None
) -> Iterator[T]:
    """Yield the record of each named job, as read by `find`. Missing records are skipped. A damaged one is
    passed to `log` as an error message, and does not keep the others from being read.
    """
    for name in names:
        try:
            yield find(name)
        except JobNotFoundError:
            continue
        except CwError as error:
            log(f"job {name}: {error.message}")
        except Exception as error:  # a damaged record may have any shape
            log_unexpected(error, file_only=True)
            log(f"job {name}: {type(error).__name__}: {error}")


def tree_store(state_dir: Path, tree: int) -> JobStore:
    """Return this node's records of all multi-node jobs' trees that have the number `tree`. Each number has
    its own folder, since a node may hold several trees of one job.
    """
    return JobStore(state_dir, tree)


def tree_stores(state_dir: Path) -> dict[int, JobStore]:
    """Return this node's records of the trees of multi-node jobs: one `JobStore` for each tree number."""
    folder = state_dir / "trees"
    names = [entry.name for entry in folder.iterdir()] if folder.is_dir() else []
    trees = sorted(int(name) for name in names if name.isdecimal())
    return {tree: tree_store(state_dir, tree) for tree in trees}


def new_record(
    job: str,
    incarnation: int,
    launched: LaunchedTree,
    *,
    root: int,
    command: list[str],
    folder: Path | str,
    log: Path | str,
    status: Path,
    user: str = "",
    labels: Mapping[str, str] | None = None,
    restored_from: str = "",
    ends: float | None = None,
    owner: str = "",
    standby: str = "",
    start_findings: Iterable[FindingJson] = (),
) -> JobRecord:
    """Build the record of a tree that was just started."""
    return JobRecord(
        id=job,
        incarnation=incarnation,
        command=command,
        folder=str(folder),
        log=str(log),
        status=str(status),
        init=launched.init,
        init_starttime=launched.init_starttime,
        root=root,
        boot=procfs.boot_id(),
        started=now_text(),
        user=user,
        labels=dict(labels or {}),
        restored_from=restored_from,
        ends=ends,
        space=procfs.own_pid_namespace(),
        inside=pid_namespace_of(launched.init),
        owner=owner,
        standby=standby,
        start_findings=list(start_findings),
    )


def view_of(record: JobRecord) -> JobView:
    """Determine the current state of the incarnation that a record describes."""
    status = Path(record.status)
    # Check the process before reading its exit status. In the other order, a job that ends in between would
    # seem to be lost.
    if process_alive(record.init, record.init_starttime, record.boot, record.space):
        state = JobState.RUNNING
    else:
        state = JobState.ELSEWHERE if runs_elsewhere(status, Path(record.log)) else JobState.LOST
    exit_status: ExitStatusJson | None = read_json(status)
    if exit_status is None:
        return JobView(record, state)
    try:
        return JobView(record, JobState.ENDED, int(exit_status["exit_code"]), int(exit_status["signal"]))
    except (KeyError, TypeError, ValueError) as error:
        raise StateDamagedError(path=status, why=repr(error)) from error


def discard_incarnation(folder: Path) -> None:
    """Remove the folder of an incarnation that never ran."""
    with dropping(OSError):
        for name in ("status.json", RUNNING_LOCK, ARRIVING, LOST_WORK, SIGNALLED):
            (folder / name).unlink(missing_ok=True)
        folder.rmdir()


def to_json(view: JobView) -> dict[str, Any]:
    """Return a job as `ps --json` shows it."""
    return {
        **asdict(view.record),
        "state": view.state.value,
        "exit_code": view.exit_code,
        "signal": view.signal,
    }
