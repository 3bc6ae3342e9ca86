"""Tells how much memory this node's processes use, without looking at any of them."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.checkup import NodeMemoryAnswer
from cw_snapshot.coordinator.protocol.messages.topics import NoQuestion
from cw_snapshot.snapshot.gpu import inventory
from cw_snapshot.snapshot.kernel import procfs


def answer(_node: str, _settings: Settings, _question: NoQuestion) -> NodeMemoryAnswer:
    sizes = procfs.meminfo()
    on_gpus = 0
    with dropping(inventory.NoInventoryError):
        on_gpus = sum(gpu.used for gpu in inventory.read())
    # A snapshot does not hold the page cache of files.
    return NodeMemoryAnswer(host=sizes["AnonPages"] + sizes["Shmem"], gpus=on_gpus)
