"""Which work carries out an order."""

from __future__ import annotations

from cw_snapshot.coordinator.node.operations.participant import Work, Workplace
from cw_snapshot.coordinator.protocol.node_requests import MoveOrder, Order, RestoreOrder, Role


def work_for(order: Order, place: Workplace) -> Work:
    """Imports only that work: a restore should not wait for the take's modules to load."""
    if isinstance(order, MoveOrder):
        return _move_work(order, place)
    if isinstance(order, RestoreOrder):
        from cw_snapshot.coordinator.node.operations.restore import RestoreWork

        return RestoreWork(order, place)
    if order.nccl:
        from cw_snapshot.coordinator.node.operations.nccl_take import NcclTakeWork

        return NcclTakeWork(order, place)
    from cw_snapshot.coordinator.node.operations.gpu_take import GpuTakeWork
    from cw_snapshot.coordinator.node.operations.take import TakeWork

    return (GpuTakeWork if order.gpu else TakeWork)(order, place)


def _move_work(order: MoveOrder, place: Workplace) -> Work:
    if order.role is Role.SOURCE:
        from cw_snapshot.coordinator.node.migration.source import SourceWork

        return SourceWork(order, place)
    if order.role is Role.DESTINATION:
        from cw_snapshot.coordinator.node.migration.destination import DestinationWork

        return DestinationWork(order, place)
    from cw_snapshot.coordinator.node.migration.participant import StayingWork

    return StayingWork(order, place)
