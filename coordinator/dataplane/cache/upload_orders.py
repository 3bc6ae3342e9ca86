"""The file by which a cache entry *awaits its upload*: it has a save that the repository still lacks.

Invariant: such an entry is neither evicted nor expired. Only its uploader, `rm` and `stop` end that state.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, field

from cw_snapshot.coordinator.dataplane.cache.node_cache import AWAITS_UPLOAD, CacheEntry
from cw_snapshot.coordinator.records.directory import write_json


@dataclass(frozen=True, slots=True)
class UploadOrder:
    store: str = field(repr=False)
    """The repository's path or URL, with its options. The agent's own settings may name another."""
    incarnation: int
    """The incarnation of the job that was saved."""

    def write(self, entry: CacheEntry) -> None:
        write_json(entry.folder / AWAITS_UPLOAD, asdict(self), durable=False)

    @classmethod
    def read(cls, entry: CacheEntry) -> UploadOrder | None:
        """Return the entry's order; None if it has none, or a crash has damaged it."""
        with suppress(OSError, ValueError, KeyError, TypeError):
            document = json.loads((entry.folder / AWAITS_UPLOAD).read_bytes())
            return cls(document["store"], document["incarnation"])
        return None
