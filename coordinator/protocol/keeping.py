"""Decide whether a take or migration keeps the job's NCCL communicators, or destroys and recreates them
(docs/internals/keeping-communicators.md). This module does no I/O.

The input is each process's `RankStatus`. It has the field `keep` only if the process was started with
`--keep-communicators`. Its `obstacle` is then empty, or says why the process can't keep them after all.

Invariant: all ranks of the job do the same. A rank that destroys a communicator waits for its other ranks.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cw_snapshot.coordinator.protocol.messages.quiesce import RankStatus

_NOT_ASKED = "it was started without --keep-communicators"
_LONGEST_REASON = 200


def all_can_keep(statuses: Iterable[RankStatus]) -> bool:
    return all("keep" in status and not status["keep"]["obstacle"] for status in statuses)


def obstacles(participants: Sequence[str], statuses: Sequence[RankStatus]) -> list[str]:
    """Return why the communicators can't be kept, each reason once. Empty if they can, or if no rank asks for
    that.

    :param participants: the name of each status's participant.
    """
    if not any("keep" in status for status in statuses):
        return []
    first_process_by_reason: dict[str, str] = {}
    for participant, status in zip(participants, statuses, strict=True):
        reason = status["keep"]["obstacle"][:_LONGEST_REASON] if "keep" in status else _NOT_ASKED
        if reason:
            first_process_by_reason.setdefault(reason, f"{participant} pid {status['pid']}".strip())
    return [f"{process}: {reason}" for reason, process in first_process_by_reason.items()]


def need_keeping(statuses: Iterable[RankStatus]) -> bool:
    """Return whether some rank's communicators must not be destroyed, because it uses CUDA graphs.

    A status's `refusals` are the features in use that can't be recreated. Only CUDA graphs can be among them
    here: for any other such feature, the node has already refused the operation.
    """
    return any(status.get("refusals") for status in statuses)


def arm_arguments(take: int, statuses: Iterable[RankStatus]) -> list[dict[str, int]]:
    """Return each process's arguments for the step `arm`, which tells it at the quiesce point to keep its
    communicators.

    :param take: a number for this take, not 0. The ranks tell older addresses from newer ones by it.
    """
    return [{"keep": take, "comms": len({comm["id"] for comm in status["comms"]})} for status in statuses]
