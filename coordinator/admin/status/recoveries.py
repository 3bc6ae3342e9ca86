"""Showing a recovery as one operation, in `status` and on the status page. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.recovery.wording import redone_text
from cw_snapshot.coordinator.schedulers.node_lines import moves_text

if TYPE_CHECKING:
    from cw_snapshot.coordinator.records.operation_types import ListedOperation


def fold_restores(operations: Sequence[ListedOperation]) -> list[ListedOperation]:
    """Return the summaries of operations, without the restores that are part of a listed recovery.

    A recovery shows the phase and progress of its running restore instead.
    """
    folded = {operation["id"]: operation for operation in operations}
    for operation in operations:
        recovery = folded.get(str(operation.get("within")))
        if recovery:
            del folded[operation["id"]]
            if operation["standing"] == recovery["standing"] == "running":
                folded[recovery["id"]] = {
                    **recovery,
                    "phase": operation["phase"],
                    "progress": operation["progress"],
                }
    return list(folded.values())


def recovery_text(operation: ListedOperation) -> str:
    """Return what a successful recovery did and cost, from its summary."""
    recovery = operation.get("recovery")
    if not recovery:
        return "nothing was lost"
    parts = [moves_text(operation["moves"])]
    outage_seconds = recovery["outage_seconds"]
    if outage_seconds is not None:
        # Only witnesses see a death itself. The survivors may write to their logs long after it.
        qualifier = "" if recovery["death_timed_by"] == "lease" else "at least "
        parts.append(f"down for {qualifier}{_span(outage_seconds)}")
    redone_seconds = recovery["redone_seconds"]
    if redone_seconds is not None:
        work = redone_text(redone_seconds, recovery["redone_steps"])
        # A summary that an older release has put into the store lacks the field.
        skipped_steps = recovery.get("skipped_steps")
        if skipped_steps:
            parts.append(f"caught up by skipping {skipped_steps} finished steps and computing {work} again")
        else:
            parts.append(f"{work} of work lost")
    return "; ".join(filter(None, [*parts, f"from {operation['snapshot']}"]))


def _span(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 100 else f"{seconds / 60:.0f} min"
