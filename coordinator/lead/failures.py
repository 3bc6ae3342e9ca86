"""One error for the user out of what the nodes of a cluster reported. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.lead.conduct import Conducted
from cw_snapshot.coordinator.node.take_errors import SnapshotLostError, TakeAbortedError
from cw_snapshot.coordinator.protocol.barrier import Outcome, Phase
from cw_snapshot.errors import CwError, ExitCode


class RestoreAbortedError(CwError):
    """The restore was given up, and what had been made on each node was ended. Cause: {cause}

    Fix: {fix}
    """

    exit_code = ExitCode.ABORTED


class RestoreUnsureError(CwError):
    """The restore failed after the job was let go, and its trees on {nodes} may run: they can't be asked.
    All others were ended. Cause: {cause}

    Fix: bring these nodes back, then `cw-snapshot stop {job}`; or restore with --assume-dead NODE, if you
    know that they are dead.
    """

    exit_code = ExitCode.ABORTED


def refuse_harm(done: Conducted, snapshot: str) -> None:
    """A part of the job may be lost after the pause, and the snapshot is durable all the same.

    :raises CwError: what a node told of that.
    """
    if (harm := _harm(done)) is not None:
        harm.evidence.append(f"the snapshot {snapshot} is durable")
        raise harm


def _harm(done: Conducted) -> CwError | None:
    """What the nodes tell of parts of the job that are lost."""
    harm = [error for error in done.errors.values() if error.exit_code is ExitCode.HARMED]
    for other in harm[1:]:
        harm[0].evidence += [other.message, *other.evidence]
    return harm[0] if harm else None


def of_take(done: Conducted) -> CwError:
    """What to tell the user. The worst error of any node decides how the job stands."""
    if (harm := _harm(done)) is not None:
        return harm
    barrier = done.barrier
    evidence = barrier.why[1:]
    evidence += [f"{node}: has not said that it ended its part" for node in sorted(done.silent)]
    worst = max(done.errors.values(), key=lambda error: error.exit_code, default=None)
    if (
        worst is not None
        and barrier.phase in (Phase.PLAN, Phase.OPEN)
        and worst.exit_code in (ExitCode.REFUSED, ExitCode.NOT_FOUND)
    ):
        return worst
    for error in done.errors.values():
        evidence += [line for line in error.evidence if line not in evidence]
    cause = barrier.why[0] if barrier.why else "no reason is known"
    fix = worst.fix if worst is not None and worst.fix else "take again."
    kind = SnapshotLostError if barrier.outcome is Outcome.LOST else TakeAbortedError
    return kind(cause=cause, fix=fix, evidence=evidence)


def of_restore(job: str, done: Conducted, left: Mapping[str, str]) -> CwError:
    """What to tell the user: a refusal as it is, anything else as what it did to the restore.

    :param left: nodes that may still run a part of it.
    """
    barrier = done.barrier
    worst = max(done.errors.values(), key=lambda error: error.exit_code, default=None)
    if worst is not None and barrier.phase is Phase.PLAN:
        return worst
    evidence = barrier.why[1:]
    for error in done.errors.values():
        evidence += [line for line in error.evidence if line not in evidence]
    evidence += [f"{node}: has not said that it ended what it had made" for node in sorted(done.silent)]
    cause = barrier.why[0] if barrier.why else "no reason is known"
    if left:
        evidence += [f"{node}: {why}" for node, why in left.items()]
        return RestoreUnsureError(job=job, nodes=", ".join(left), cause=cause, evidence=evidence)
    fix = worst.fix if worst is not None and worst.fix else "restore again."
    return RestoreAbortedError(cause=cause, fix=fix, evidence=evidence)
