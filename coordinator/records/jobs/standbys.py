"""A node's records of the containers whose standby waits for a job to be started or restored in them. See
docs/internals/standby.md.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.records.jobs.local import JobRecord, check_name
from cw_snapshot.coordinator.records.liveness import process_alive
from cw_snapshot.coordinator.state import make_private_dir, read_json, write_json
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.kernel import procfs

SAVED = "saved"
"""The name of the marker file that says that `take --stop` has ended a container's job. It lies beside the
file with the job's exit status.
"""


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
        with suppress(OSError):  # a full disk only costs the exit status
            Path(record.status).with_name(SAVED).touch()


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
    """A container's cw-standby that waits to run one tree of a job: number `tree`, out of `trees` in all."""

    job: str
    tree: int
    trees: int
    node: str
    target: TargetContainer
    findings: list[dict[str, Any]] = field(default_factory=list)
    """The preflight findings for a fresh start in the standby's container; see :mod:`start_findings`."""
    connects_early: bool = False
    """Whether the standby's agent is new enough to set NCCL_RUNTIME_CONNECT=0 for the job, which makes NCCL
    connect ranks at start-up instead of at first use. Ranks that differ in this variable hang, so it is set
    only if all of the job's agents can set it.
    """

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Standby:
        target = {**document["target"], "placeholder": Placeholder(**document["target"]["placeholder"])}
        findings = document.get("findings", [])  # older agents look for none
        early = document.get("connects_early", False)
        return cls(
            document["job"],
            document["tree"],
            document["trees"],
            document["node"],
            TargetContainer(**target),
            findings,
            early,
        )


class StandbyRegistry:
    """The files that record which job each container on this node asks for, and which standbys are waiting.
    Each file is named after a process, by pid and start time, and no longer counts once that process has
    exited.
    """

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "standbys" / procfs.boot_id()

    def bind(self, init: int, job: str) -> str:
        """Record that a container belongs to `job`, unless it has asked for another job before. Return the id
        of the job that it belongs to.

        :param init: the pid of the container's first process, which identifies the container.
        """
        for old in make_private_dir(self._folder).glob("[0-9]*"):
            if not _process_alive(old):
                old.unlink(missing_ok=True)
        path = self._path(init, "job")
        with suppress(FileExistsError):
            path.symlink_to(job)  # atomic, with its content
        return str(path.readlink())

    @contextmanager
    def announced(self, standby: Standby) -> Iterator[None]:
        """List a standby as waiting within this context, so that the job's other standbys can find it."""
        path = self._path(os.getpid(), "json")
        write_json(path, asdict(standby), durable=False)
        try:
            yield
        finally:
            path.unlink()

    def waiting(self, job: str) -> list[Standby]:
        found = (read_json(path) for path in sorted(self._folder.glob("[0-9]*.json")) if _process_alive(path))
        return [Standby.from_json(document) for document in found if document and document["job"] == job]

    def answer(self, key: str, answer: Mapping[str, Any]) -> None:
        """Write the file that tells a waiting standby to start its tree from the beginning, or why its job
        won't run. The node with the job's tree 0 makes that decision for all of the job's standbys.
        """
        write_json(self._folder / f"{check_name('standby', key)}.answer", answer, durable=False)

    def pop_answer(self, key: str) -> dict[str, Any] | None:
        path = self._folder / f"{key}.answer"
        answer: dict[str, Any] | None = read_json(path)
        if answer is not None:
            path.unlink()
        return answer

    def _path(self, pid: int, kind: str) -> Path:
        return self._folder / f"{process_key(pid, procfs.read_stat(pid).starttime)}.{kind}"


def _process_alive(path: Path) -> bool:
    return pid_of(path.stem) is not None


def pid_of(key: str) -> int | None:
    """Return the pid in a string PID-STARTTIME if that process is still running, or else None."""
    pid, starttime = map(int, key.split("-"))
    return pid if process_alive(pid, starttime, procfs.boot_id()) else None
