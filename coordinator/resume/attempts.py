"""Going on where a job was, or starting it: what makes a job survive being queued again.

The newest good snapshot is restored. One that is damaged is marked, and the next older one is tried. One that
can't be brought to life is marked only if an older one can: else criu or this machine may be at fault. A job
starts anew only when no snapshot is left that could be good: where one is refused because of what is around
it, or the store does not answer, starting anew would throw away work.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot.coordinator.policy.keeping import newest_good
from cw_snapshot.coordinator.signals import signal_behind
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.commit import SnapshotRef
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.marks import distrust_packs, mark_bad
from cw_snapshot.storage.reader import TreeReader
from cw_snapshot.storage.repository import Repository

_TRIES = 2
"""How often one is tried that criu did not bring to life: memory may have been short."""
_RUNS = {"job-runs", "job-out-of-sight", "part-of-job", "original-runs", "cluster-job-runs"}
_NOT_NOW = {*_RUNS, "nodes-may-run-job", "job-is-restored", "busy"}
"""Errors of a job that runs, or may: with another snapshot it would be the same."""
_NEWER_OR_ELSEWHERE = {"unsupported-format", "foreign-object", "index-damaged", "object-unreadable"}
_KEYS_AND_STATE = {
    "config-damaged",
    "key-damaged",
    "key-needed",
    "wrong-key",
    "not-encrypted",
    "state-damaged",
}
_NOT_BY_US = _NEWER_OR_ELSEWHERE | _KEYS_AND_STATE
"""The snapshot is not at fault: a newer version of cw-snapshot, a disk that is well, the right key, or a node
that is put right can give it back. An older one would throw away work."""
_MISSING = "object-missing"
_REPAIRABLE = "chunk-missing"
"""Perhaps it is only the index that has lost them."""
_DEAD = (ExitCode.ABORTED, ExitCode.INTERNAL)
"""How a restore ends that did not bring a job to life, for whatever reason."""


class NotResumedError(CwError):
    """Job {job} has snapshots, but none can be restored here; it was not started anew.

    Fix: put right what stands in the way of the newest; docs/files.md has the choices for changed
    files. To start from the beginning all the same: `cw-snapshot run`.
    """

    exit_code = ExitCode.REFUSED


class StrictlyNotResumedError(CwError):
    """The newest good snapshot {snapshot} of job {job} can't be restored; with --strict no other is tried.

    Fix: put right what is named, or leave out --strict.
    """

    exit_code = ExitCode.REFUSED


@dataclass(slots=True)
class Resumed:
    """What became of a job."""

    job: str
    snapshot: str | None = None
    """From which it goes on; None: it was started anew."""
    why: str = ""
    failed: list[dict[str, Any]] = field(default_factory=list)
    """Newer snapshots that could not be restored: `snapshot`, `code`, `message`, `marked` as damaged."""

    def to_json(self) -> dict[str, Any]:
        return {"job": self.job, "snapshot": self.snapshot, "why": self.why, "failed": self.failed}


def resume(
    repository: Repository,
    job: str,
    restore: Callable[[SnapshotRef], None],
    tell: Callable[[str], None],
    *,
    strict: bool = False,
) -> Resumed:
    """Restore the newest good snapshot of a job, if there is one.

    :param restore: brings a job back, or raises and leaves nothing behind.
    :param tell: what went wrong with one, before the next is tried.
    :raises CwError: the job runs, or may; or another version of cw-snapshot has made a snapshot.
    :raises NotResumedError, StrictlyNotResumedError: it must not be started anew.
    :raises StoreError: the store does not answer.
    """
    found, refused, dead = Resumed(job), list[str](), dict[SnapshotRef, dict[str, Any]]()
    for ref in newest_good(repository, job):
        try:
            _try(restore, ref, tell)
        except CwError as error:
            if (
                signal_behind(error)
                or error.code in _NOT_NOW | _NOT_BY_US
                or error.exit_code in (ExitCode.UNREACHABLE, ExitCode.NOT_PERMITTED, ExitCode.USAGE)
                or (error.code == _MISSING and _is_all_here(repository, ref))
            ):
                raise
            if strict:
                raise StrictlyNotResumedError(
                    job=job, snapshot=ref.snapshot, evidence=[error.message, *error.evidence]
                ) from error
            damaged = error.exit_code is ExitCode.INTEGRITY and error.code != _REPAIRABLE
            marked = False
            if damaged:
                with suppress(CwError):  # a full store, for example: an older one may be good all the same
                    mark_bad(repository, ref)
                    marked = True
                    distrust_packs(repository, [error])
            else:
                refused += [f"{ref.snapshot}: {error.message}", *error.evidence]
            failed = {
                "snapshot": ref.snapshot,
                "code": error.code,
                "message": error.message,
                "marked": marked,
            }
            found.failed.append(failed)
            if error.exit_code in _DEAD or error.code == _REPAIRABLE:
                dead[ref] = failed
            tell(f"{ref.snapshot} can't be restored{', and is marked' if marked else ''}: {error}")
            continue
        for bad, failed in dead.items():
            with suppress(CwError):  # the job runs, whatever becomes of the mark
                mark_bad(repository, bad)
                failed["marked"] = True
                tell(f"{bad.snapshot} is marked: {ref.snapshot} came to life where it did not")
        found.snapshot = ref.snapshot
        found.why = (
            f"{ref.snapshot} is the newest that can be restored" if found.failed else "it is the newest"
        )
        return found
    if refused:
        raise NotResumedError(job=job, evidence=refused)
    found.why = "no snapshot is left that is good" if found.failed else "there is no good snapshot"
    return found


def _is_all_here(repository: Repository, ref: SnapshotRef) -> bool:
    """Whether we see all that a snapshot needs: a node that does not has another store in its place, as where
    a share is not mounted."""
    try:
        for node in repository.read_commit(ref).nodes:
            TreeReader(repository, node.ref).check()
    except IntegrityError:
        return False
    return True


def _try(restore: Callable[[SnapshotRef], None], ref: SnapshotRef, tell: Callable[[str], None]) -> None:
    for _ in range(_TRIES - 1):
        try:
            return restore(ref)
        except CwError as error:
            if signal_behind(error) or error.exit_code is not ExitCode.ABORTED:
                raise
            tell(f"{ref.snapshot} did not come to life, trying once more: {error.message}")
    return restore(ref)
