"""Choose the participant class for what the coordinator asks of this node: a take, a restore, or a part in a
migration.
"""

from __future__ import annotations

from cw_snapshot.coordinator.node.phases.participant import OperationContext, Participant
from cw_snapshot.coordinator.protocol.node_requests import (
    MigrationRole,
    NodeMigrationRequest,
    NodeRequest,
    NodeRestoreRequest,
)


def participant_for(request: NodeRequest, context: OperationContext) -> Participant:
    """Return the participant for a request. Only its module is imported: a restore should not wait for the
    take's modules to load.
    """
    if isinstance(request, NodeMigrationRequest):
        return _migration_participant(request, context)
    if isinstance(request, NodeRestoreRequest):
        from cw_snapshot.coordinator.node.phases.restore import RestoreParticipant

        return RestoreParticipant(request, context)
    if request.nccl:
        from cw_snapshot.coordinator.node.phases.nccl_take import NcclTakeParticipant

        return NcclTakeParticipant(request, context)
    from cw_snapshot.coordinator.node.phases.gpu_take import GpuTakeParticipant
    from cw_snapshot.coordinator.node.phases.take import TakeParticipant

    if request.gpu:
        return GpuTakeParticipant(request, context)
    return TakeParticipant(request, context)


def _migration_participant(request: NodeMigrationRequest, context: OperationContext) -> Participant:
    if request.role is MigrationRole.SOURCE:
        from cw_snapshot.coordinator.node.phases.migration.source import SourceParticipant

        return SourceParticipant(request, context)
    if request.role is MigrationRole.DESTINATION:
        from cw_snapshot.coordinator.node.phases.migration.destination import DestinationParticipant

        return DestinationParticipant(request, context)
    from cw_snapshot.coordinator.node.phases.migration.staying import StayingParticipant

    return StayingParticipant(request, context)
