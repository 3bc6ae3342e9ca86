"""How hard a take compresses. Cheap to import: every command reads it with the settings."""

from __future__ import annotations

from enum import Enum, StrEnum


class CompressionEffort(Enum):
    """How much time to spend on a chunk."""

    LEAST = "least"
    """Only what shrinks a lot: tensors stay as they are, and are only copied in a restore."""
    USUAL = "usual"
    MOST = "most"
    """Three times as slow as the usual effort. Tensors gain nothing; other data shrinks by a tenth."""


class Compression(StrEnum):
    """The compression requested for a take."""

    FAST = "fast"
    AUTO = "auto"
    SMALL = "small"

    def effort(self, *, uploads_wait: bool) -> CompressionEffort:
        """How long to work on the next chunks.

        :param uploads_wait: full packs wait for the store, so there is spare CPU time.
        """
        if self is Compression.FAST:
            return CompressionEffort.LEAST
        return (
            CompressionEffort.MOST if uploads_wait or self is Compression.SMALL else CompressionEffort.USUAL
        )
