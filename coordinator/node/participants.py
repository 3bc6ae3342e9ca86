"""Which work carries out an order."""

from __future__ import annotations

from cw_snapshot.coordinator.node.operations.participant import OperationContext, Participant
from cw_snapshot.coordinator.protocol.node_requests import (
    MigrationRole,
    NodeMigrationRequest,
    NodeRequest,
    NodeRestoreRequest,
)


def participant_for(order: NodeRequest, place: OperationContext) -> Participant:
    """Imports only that work: a restore should not wait for the take's modules to load."""
    if isinstance(order, NodeMigrationRequest):
        return _migration_participant(order, place)
    if isinstance(order, NodeRestoreRequest):
        from cw_snapshot.coordinator.node.operations.restore import RestoreParticipant

        return RestoreParticipant(order, place)
    if order.nccl:
        from cw_snapshot.coordinator.node.operations.nccl_take import NcclTakeParticipant

        return NcclTakeParticipant(order, place)
    from cw_snapshot.coordinator.node.operations.gpu_take import GpuTakeParticipant
    from cw_snapshot.coordinator.node.operations.take import TakeParticipant

    return (GpuTakeParticipant if order.gpu else TakeParticipant)(order, place)


def _migration_participant(order: NodeMigrationRequest, place: OperationContext) -> Participant:
    if order.role is MigrationRole.SOURCE:
        from cw_snapshot.coordinator.node.migration.source import SourceParticipant

        return SourceParticipant(order, place)
    if order.role is MigrationRole.DESTINATION:
        from cw_snapshot.coordinator.node.migration.destination import DestinationParticipant

        return DestinationParticipant(order, place)
    from cw_snapshot.coordinator.node.migration.participant import StayingParticipant

    return StayingParticipant(order, place)
