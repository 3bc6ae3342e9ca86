"""The interface through which a migration's source sends data to its target. The coordinator
implements it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

BATCH_BYTES = 2 << 20
"""The size of the largest batch."""

BatchPacker = Callable[[memoryview], int]
"""A function that fills a reused buffer of BATCH_BYTES with one batch, and returns the batch's length."""


class PageSender(Protocol):
    """Delivers each batch to the target exactly once and unchanged, or fails."""

    def send(self, batches: Iterable[BatchPacker], *, urgent: bool = False) -> None:
        """Send the batches, and return when the target has processed all of them.

        Several threads pack and deliver them, in any order; to order batches, make two calls. Calls may
        overlap. The first error, of a batch or of the network, is raised once no batch is being packed.

        :param urgent: use a connection of their own, so that they do not queue behind pages.
        """
