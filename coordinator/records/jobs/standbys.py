"""A node's records of the containers whose standby waits for a job to be started or restored in them. See
docs/internals/standby.md.

There are two kinds of record. The module's functions keep marker files about a *tree* in its incarnation's
folder: it was saved by `take --stop`, was replaced on another node, or has come here by a migration.
`StandbyRegistry` keeps files about the *standbys* themselves.

A `key` is always the text PID-STARTTIME of a standby's process; see `process_key`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict, final

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL, UNCHANGED_LABEL
from cw_snapshot.coordinator.records.directory import make_private_dir, read_json, write_json
from cw_snapshot.coordinator.records.jobs.local import ARRIVING, JobRecord, check_name
from cw_snapshot.coordinator.records.liveness import process_alive
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.kernel import procfs

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.wire.remote_errors import ErrorJson
    from cw_snapshot.coordinator.records.jobs.local import ExitStatusJson
    from cw_snapshot.snapshot.findings import FindingJson

SAVED = "saved"
"""The name of the marker file that says that `take --stop` has ended a container's job. It lies beside the
file with the job's exit status.
"""
_ARRIVED = "arrived"


def process_key(pid: int, starttime: int) -> str:
    """Return PID-STARTTIME, which identifies one process within this boot."""
    return f"{pid}-{starttime}"


def builds_registry(state_dir: Path) -> Path:
    """Return the folder, in the state directory, in which agents record two things: the host folders with
    cw-standby and our GPU libraries that containers mount, and which versions of those libraries containers
    still use.
    """
    return state_dir / "standbys" / "builds"


def mark_saved(record: JobRecord) -> None:
    """Note that `take --stop` is about to kill a job after its snapshot. The container's standby then exits
    with status 75, which tells Kubernetes that the job was saved and has not failed.
    """
    if record.standby:
        with dropping(OSError):  # a full disk only costs the exit status
            Path(record.status).with_name(SAVED).touch()
        # A job that we protect without changes to its script has no cw-standby. Its `record.standby` names
        # our wrapper around the task instead, which reads the mark from its own memfd.
        wrapper = pid_of(record.standby) if UNCHANGED_LABEL in record.labels else None
        if wrapper:
            local_tasks.leave_mark(wrapper, local_tasks.SAVED)


def write_exit_status(record: JobRecord, wait_status: int) -> None:
    """Record the end of a tree that has no cw-init."""
    signal_number = os.WTERMSIG(wait_status)
    code = 128 + signal_number if signal_number else os.WEXITSTATUS(wait_status)
    status: ExitStatusJson = {"exit_code": code, "signal": signal_number, "ended": int(runtime.time())}
    write_json(Path(record.status), status)


def mark_arriving(folder: Path, incarnation: int) -> None:
    """Note, in an incarnation's folder, that a migration is rebuilding the tree and may yet be aborted. Call
    it before the tree's record is saved. Until :func:`mark_arrived`, the standby goes on waiting.

    :param incarnation: the job's incarnation number. The folder is named after a higher number if the tree
        has been on this node before.
    """
    write_json(folder / ARRIVING, incarnation, durable=False)


def job_incarnation(record: JobRecord) -> int:
    """Return the incarnation of the job to which a tree in a container belongs."""
    # After a migration, the record's number may be higher than the job's; see `mark_arriving`.
    for marker in (ARRIVING, _ARRIVED):
        incarnation = read_json(Path(record.status).with_name(marker))
        if incarnation is not None:
            return int(incarnation)
    return record.incarnation


def mark_arrived(record: JobRecord) -> None:
    """Note that the migration that has brought this tree is committed. May be repeated."""
    with dropping(FileNotFoundError):
        Path(record.status).with_name(ARRIVING).rename(Path(record.status).with_name(_ARRIVED))


def has_migrated(record: JobRecord) -> bool:
    """Return whether a migration has brought this tree into its container."""
    return Path(record.status).with_name(_ARRIVED).exists()


def is_arriving(record: JobRecord) -> bool:
    return Path(record.status).with_name(ARRIVING).exists()


def container_log(folder: Path) -> Path:
    """Write a placeholder `output.log` for a job in a container, and return its path. Its one line tells the
    reader that the job's output is in the container's own log.
    """
    path = folder / "output.log"
    path.write_text(
        "This job's output is in its container's log: `kubectl logs`, `podman logs`, or srun's.\n"
    )
    return path


@dataclass(frozen=True, slots=True)
class TargetContainer:
    """A container into which one tree is to be restored."""

    placeholder: Placeholder
    """The process that keeps the container alive until the tree is restored into it."""
    owner: str
    interfaces: dict[str, list[str]] | None
    """The container's IP addresses, by network interface name; None if it uses its node's network
    namespace.
    """
    labels: dict[str, str] = field(default_factory=dict)
    ends: float | None = None
    """When the Slurm allocation that the container runs in ends, in seconds since 1970; None if that is
    unknown.
    """

    @property
    def key(self) -> str:
        return process_key(self.placeholder.pid, self.placeholder.starttime)


@dataclass(frozen=True, slots=True)
class Standby:
    """A container's cw-standby that waits to run one tree of a job: number `tree`, out of `trees` in all.
    With a number beyond those it is a spare, for any tree.
    """

    job: str
    tree: int
    trees: int
    node: str
    target: TargetContainer
    findings: list[FindingJson] = field(default_factory=list)
    """The preflight findings for a fresh start in the standby's container; see :mod:`start_findings`."""
    deciding: bool = False
    """For a standby of tree 0: whether it is trying to start or restore the job right now."""
    has_seen_job: bool = False
    """For a spare: whether the job has run while it waited, so that a missing tree is lost and not late."""
    same_step: bool | None = None
    """Whether the standby was given `--same-step`. None if same-step recovery is impossible in its container:
    the standby lacks `--stay` (which keeps the container alive after a failure).
    """
    mirror: int = 0
    """The standby's `--mirror`: how many bytes of a node's memory may hold copies of the ranks' state."""
    started_at: float | None = None
    """When its container, pod or allocation began, in seconds since 1970; None if it has had a tree."""
    files: str = "check"
    """The standby's `--files`."""

    @property
    def spare(self) -> bool:
        return self.tree >= self.trees

    @property
    def place(self) -> str:
        """NODE/PID-STARTTIME, which identifies it in the cluster."""
        return f"{self.node}/{self.target.key}"

    def other_slurm_job(self, own: str) -> str:
        """Return the id of the standby's Slurm job if it differs from `own`, the caller's. Return "" if they
        are the same, or if the standby or the caller runs outside Slurm.
        """
        other = self.target.labels.get(JOB_LABEL, own)
        return other if own and other != own else ""

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Standby:
        """Ignore unknown fields: agents of any version describe their standbys."""
        target = {**document["target"], "placeholder": Placeholder(**document["target"]["placeholder"])}
        known = {name: document[name] for name in document.keys() & {entry.name for entry in fields(cls)}}
        known["target"] = TargetContainer(**target)
        return cls(**known)


@final
class RefusalDecision(TypedDict):
    """The error that keeps the job from running."""

    error: ErrorJson


@final
class SpareDecision(TypedDict):
    """For a spare: where the job runs."""

    nodes: list[str]


@final
class StartDecision(TypedDict):
    """The order to start the job's command, with the arguments of `start_command`."""

    why: str
    incarnation: int
    same_step: bool
    mirror: int
    gpu: dict[str, str]


StandbyDecision: TypeAlias = RefusalDecision | SpareDecision | StartDecision
"""What the standby of tree 0 tells another."""


class StandbyRegistry:
    """The files that record which job each container on this node asks for, and which standbys are waiting.
    Each file is named after a process, by pid and start time, and no longer counts once that process has
    exited.

        suffix     named after                        content
        .job       the container's first process      a symbolic link to the job's id
        .json      the process that serves a standby  the waiting `Standby`
        .rescue    the process that serves a standby  the job whose surviving ranks it is saving
        .hold      the process that serves a standby  the standby, which holds its stop signal back
        .answer    the standby                        the decision of tree 0's node
        .wake      the standby                        nothing; its job's containers have changed
        .moved     the standby                        the node to which its tree has migrated
        .stay      the standby                        its `--nnodes`, if it has `--stay`
        .hosts     the standby                        the nodes on which it last saw its job
    """

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "standbys" / procfs.boot_id()

    def bind(self, init: int, job: str) -> str:
        """Record that a container belongs to `job`, unless it has asked for another job before. Return the id
        of the job that it belongs to.

        :param init: the pid of the container's first process, which identifies the container.
        """
        for old_file in make_private_dir(self._folder).glob("[0-9]*"):
            if not _process_alive(old_file):
                old_file.unlink(missing_ok=True)
        path = self._path(init, "job")
        with dropping(FileExistsError):
            path.symlink_to(job)  # creates the name and its content atomically, so the first request wins
        return str(path.readlink())

    @contextmanager
    def announced(self, standby: Standby) -> Iterator[None]:
        """List a standby as waiting within this context, so that the job's other standbys and migrations can
        find it. Inside another such context, it replaces that announcement for the time.
        """
        path = self._path(os.getpid(), "json")
        outer_announcement = read_json(path)
        self.announce(standby)
        try:
            yield
        finally:
            if outer_announcement is None:
                path.unlink()
            else:
                write_json(path, outer_announcement, durable=False)

    def announce(self, standby: Standby) -> None:
        """Change what :meth:`announced` lists for this process."""
        write_json(self._path(os.getpid(), "json"), asdict(standby), durable=False)

    def waiting(self, job: str) -> list[Standby]:
        documents = (
            read_json(path) for path in sorted(self._folder.glob("[0-9]*.json")) if _process_alive(path)
        )
        return [Standby.from_json(document) for document in documents if document and document["job"] == job]

    @contextmanager
    def rescuing(self, job: str) -> Iterator[None]:
        """Note, within this context, that this process is saving the state of a job's surviving ranks.
        `recover` waits until the context ends.
        """
        path = self._path(os.getpid(), "rescue")
        write_json(path, job, durable=False)
        try:
            yield
        finally:
            path.unlink()

    def is_rescuing(self, job: str) -> bool:
        return any(
            read_json(path) == job for path in self._folder.glob("[0-9]*.rescue") if _process_alive(path)
        )

    @contextmanager
    def holding_signal(self, key: str) -> Iterator[Callable[[], bool]]:
        """Note, within this context, that a standby holds its stop signal back until this process tells it.
        Yield a function that returns False after :meth:`release_signal`.
        """
        path = self._path(os.getpid(), "hold")
        try:
            write_json(path, key, durable=False)
        except OSError:  # a full disk must not cost the save
            yield lambda: True
            return
        try:
            yield path.exists
        finally:
            path.unlink(missing_ok=True)

    def release_signal(self, key: str) -> bool:
        """Have a standby deliver its stop signal, and return whether it has held one."""
        holds = [path for path in self._folder.glob("[0-9]*.hold") if read_json(path) == key]
        for path in holds:
            path.unlink(missing_ok=True)
        return bool(holds)

    def answer(self, key: str, answer: StandbyDecision) -> None:
        """Write the file that tells a waiting standby to start its tree from the beginning, or why its job
        won't run. The node with the job's tree 0 makes that decision for all of the job's standbys.
        """
        make_private_dir(self._folder)  # this node may have rebooted since the standby was seen
        write_json(self._folder / f"{check_name('standby', key)}.answer", answer, durable=False)

    def pop_answer(self, key: str) -> StandbyDecision | None:
        path = self._folder / f"{key}.answer"
        answer: StandbyDecision | None = read_json(path)
        if answer is not None:
            path.unlink()
        return answer

    def wake(self, key: str) -> None:
        """Tell a waiting standby to look at its job now, and not after its pause."""
        (make_private_dir(self._folder) / f"{check_name('standby', key)}.wake").touch()

    def pop_wake(self, key: str) -> bool:
        path = self._folder / f"{key}.wake"
        is_woken = path.exists()
        if is_woken:
            path.unlink(missing_ok=True)
        return is_woken

    def mark_moved(self, key: str, node: str) -> None:
        """Note that a standby's tree has migrated to `node`, before the copy here is killed. The standby then
        exits with 0. The note outlasts the tree's record, which a move back to this node replaces.
        """
        if key:
            with dropping(OSError):  # a full disk only costs the exit status
                write_json(self._folder / f"{check_name('standby', key)}.moved", node, durable=False)

    def moved_to(self, key: str) -> str | None:
        node: str | None = read_json(self._folder / f"{key}.moved")
        return node

    def mark_staying(self, key: str, trees: int) -> None:
        """Note that a standby has `--stay`, and its `--nnodes`."""
        write_json(self._folder / f"{key}.stay", trees, durable=False)

    def stays_with(self, key: str) -> int:
        """Return the `--nnodes` of a living standby that has `--stay`; 0 for any other."""
        if not pid_of(key):
            return 0
        return read_json(self._folder / f"{key}.stay") or 0

    def remember_hosts(self, key: str, nodes: Sequence[str]) -> None:
        """Keep the nodes on which a waiting standby has last seen its job. They outlast the agent."""
        write_json(self._folder / f"{key}.hosts", list(nodes), durable=False)

    def hosts(self, key: str) -> list[str]:
        return read_json(self._folder / f"{key}.hosts") or []

    def _path(self, pid: int, kind: str) -> Path:
        return self._folder / f"{process_key(pid, procfs.read_stat(pid).starttime)}.{kind}"


def _process_alive(path: Path) -> bool:
    return pid_of(path.stem) is not None


def pid_of(key: str) -> int | None:
    """Return the pid in a string PID-STARTTIME if that process is still running, or else None."""
    pid, starttime = map(int, key.split("-"))
    return pid if process_alive(pid, starttime, procfs.boot_id()) else None
