"""What carries a departing tree's bytes to its destination."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

BATCH_BYTES = 2 << 20
"""The largest parcel."""

BatchPacker = Callable[[memoryview], int]
"""Fills a reused buffer of PARCEL_BYTES with one parcel, and returns its length."""


class PageSender(Protocol):
    """Delivers each parcel exactly once and unchanged, or fails."""

    def send(self, parcels: Iterable[BatchPacker], *, urgent: bool = False) -> None:
        """Return when the destination has taken in all parcels.

        Several threads pack and deliver them, in any order; to order parcels, make two calls. Calls may
        overlap. The first error, of a parcel or of the link, is raised once no parcel is being packed.

        :param urgent: use a connection of their own, so that they do not queue behind pages.
        """
