"""Tells what kind of node this is, so that a saved job can be steered to nodes that can restore it."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.checkup import NodeKind, NodeKindQuestion
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.snapshot.gpu import inventory
from cw_snapshot.snapshot.images.metadata.platform_info import describe_machine


def answer(_node: str, settings: Settings, _question: NodeKindQuestion) -> NodeKind:
    platform = describe_machine(find_criu())
    kind = NodeKind(platform=platform, ignored_flags=list(settings.ignore_cpu_flags), gpus=[], driver="")
    with dropping(inventory.NoInventoryError):
        kind["driver"] = inventory.driver_version()
        kind["gpus"] = [{"uuid": gpu.uuid, "name": gpu.name, "total": gpu.total} for gpu in inventory.read()]
    return kind
