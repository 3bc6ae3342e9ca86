"""The compression setting of a take. Every command imports this module with the settings, so it must stay
light.
"""

from __future__ import annotations

from enum import Enum, StrEnum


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

    def effort(self, *, uploads_wait: bool) -> CompressionEffort:
        """Return the effort to spend on the next chunks.

        :param uploads_wait: full packs wait for the store, so there is spare CPU time.
        """
        if self is Compression.FAST:
            return CompressionEffort.LEAST
        return (
            CompressionEffort.MOST if uploads_wait or self is Compression.SMALL else CompressionEffort.USUAL
        )
