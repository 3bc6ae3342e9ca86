"""Which work carries out an order."""

from __future__ import annotations

from cw_snapshot.coordinator.node.work import Work, Workplace
from cw_snapshot.coordinator.protocol.orders import Order, RestoreOrder


def work_for(order: Order, place: Workplace) -> Work:
    """Imports only that work: a restore should not wait for the take's modules to load."""
    if isinstance(order, RestoreOrder):
        from cw_snapshot.coordinator.node.restore import RestoreWork

        return RestoreWork(order, place)
    from cw_snapshot.coordinator.node.gpu_take import GpuTakeWork
    from cw_snapshot.coordinator.node.take import TakeWork

    return (GpuTakeWork if order.gpu else TakeWork)(order, place)
