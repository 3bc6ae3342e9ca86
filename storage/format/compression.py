"""The compression setting of a take. Every cw-snapshot command imports this module at its start, so it must
import nothing slow.
"""

from __future__ import annotations

from enum import Enum

from cw_snapshot._system.str_enum import StrEnum


class CompressionEffort(Enum):
    """How much CPU time to spend on compressing a chunk."""

    LEAST = "least"
    """Compress only data that shrinks a lot. Tensors are stored raw, so a restore only copies them."""
    USUAL = "usual"
    MOST = "most"
    """Compress with a higher zstd level, three times as slowly as usual. Tensors gain nothing; other data
    shrinks by a tenth.
    """


class Compression(StrEnum):
    """The compression requested for a take."""

    FAST = "fast"
    AUTO = "auto"
    SMALL = "small"

    def effort(self, *, uploads_wait: bool, has_deadline: bool = False) -> CompressionEffort:
        """Return how hard to compress the next chunks under this setting.

        :param uploads_wait: whether full packs are queued for upload. The store is then the bottleneck, so
            `auto` spends the idle CPU time on compressing harder.
        :param has_deadline: only the time until the packs are written counts, as in a save to a node's cache.
            `auto` then compresses tensors only while that shortens the time.
        """
        if self is Compression.FAST:
            return CompressionEffort.LEAST
        if self is Compression.AUTO and has_deadline:
            return CompressionEffort.USUAL if uploads_wait else CompressionEffort.LEAST
        if uploads_wait or self is Compression.SMALL:
            return CompressionEffort.MOST
        return CompressionEffort.USUAL
