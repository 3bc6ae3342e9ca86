"""The interface through which a migration's source sends data to its target. The coordinator
implements it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

BATCH_BYTES = 2 << 20
"""The most bytes in one batch of control data that a migration's source sends to its target, and in one of
pages unless the sender allows more.
"""

BatchPacker = Callable[[memoryview], int]
"""A function that writes one batch of a migration's pages or control data into a reused send buffer of
the sender's `batch_bytes`, and returns the bytes written.
"""


class PageSender(Protocol):
    """Delivers each batch of a migration's pages or control data to the target node exactly once and
    unchanged, or fails.
    """

    batch_bytes: int
    """The most bytes in a batch of pages; at least BATCH_BYTES."""

    def send(self, batches: Iterable[BatchPacker], *, urgent: bool = False) -> None:
        """Send batches of pages or control data to the migration's target, and return when it has processed
        all of them. Each is given as a function that fills a send buffer.

        Several threads fill and deliver them, in any order; to order batches, make two calls. Calls may
        overlap. The first error, of such a function or of the network, is raised once none of them is
        running.

        :param urgent: use a connection of their own, so that they do not queue behind pages.
        """
