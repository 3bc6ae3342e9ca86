"""The declared types of each phase's input and result, which both ends of an operation's stream check."""

from __future__ import annotations

from functools import cache
from typing import Any

from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages import migration, restore, take
from cw_snapshot.coordinator.protocol.messages.checks import check, type_arguments
from cw_snapshot.coordinator.protocol.messages.phase_keys import PhaseKey
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire

INPUTS: dict[Phase, Any] = {
    Phase.SHADOW: take.ShadowInput,
    Phase.PAGES: take.PagesInput,
    Phase.UPLOAD: take.UploadInput,
    Phase.FETCH: restore.FetchInput,
    Phase.SKELETON: restore.PostSnapshotInput,
    Phase.AHEAD: migration.PreCopyInput,
    Phase.CUT: migration.CutInput,
    Phase.REBUILD: migration.RebuildInput,
}
"""The type of each phase's input. No two kinds of operation send an input with the same phase."""


def check_input(phase: Phase, message: object) -> None:
    """Check what the coordinator has sent with a phase.

    :raises BadMessageError: it has not the declared type.
    """
    declared = INPUTS.get(phase, dict)
    # In REBUILD, a migration's source gets another input than the others, since it has nothing to reroute.
    lacks_routes = isinstance(message, dict) and "routes" not in message
    if phase is Phase.REBUILD and lacks_routes:
        declared = migration.SourceInput
    check(message, declared, f"The coordinator's input for the phase {phase}")


def check_result(begin: wire.Begin, phase: Phase, message: object, participant: str) -> None:
    """Check a participant's result of a phase.

    :param begin: the request that the participant was sent.
    :raises BadMessageError: it has not the declared type.
    """
    kind = begin.WhichOneof("kind")
    for result_type in _result_types(kind, begin.move.role, phase, plan_only=begin.take.plan_only):
        if result_type is dict and isinstance(message, dict):  # there are no fields to check
            continue
        check(message, result_type, f"The result of the phase {phase} from {participant}")


@cache
def _result_types(kind: str | None, role: str, phase: Phase, *, plan_only: bool) -> list[Any]:
    """Return the types that a phase's result must all fit; only `dict` if none is declared."""
    keys: tuple[PhaseKey[Any], ...] = migration.RESULTS
    if kind == "take":
        keys = (take.PLAN,) if plan_only else take.RESULTS
    elif kind == "restore":
        keys = restore.RESULTS
    elif role == MigrationRole.SOURCE:
        keys = (*migration.SOURCE_RESULTS, *migration.RESULTS)
    declared = [type_arguments(key)[0] for key in keys if key.phase is phase]
    if kind == "move":
        declared.append(migration.PhaseFindings)
    return declared or [dict]
