"""The questions by which a node is told to fetch a snapshot's packs before its restore, and to drop them."""

from __future__ import annotations

from typing import TypedDict

from cw_snapshot.coordinator.protocol.messages.caches import CacheLocationsJson
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer, Topic

LONGEST_PREFETCH = 1800.0
"""The seconds after which prefetched packs are dropped, if no restore has come."""


class PrefetchedTree(TypedDict):
    manifest: str
    """With the next two fields, the tree's `ManifestRef`."""
    size: int
    peers: list[str]
    caches: CacheLocationsJson


class PrefetchName(TypedDict):
    job: str
    token: str
    """Tells this prefetch from others of the job."""


class PrefetchQuestion(PrefetchName):
    url: str
    key: str
    """The repository's master key in hexadecimal; empty if it is not encrypted."""
    trees: list[PrefetchedTree]
    memory_bytes: int
    """What the scheduler has set aside for the job on this node."""


START_PREFETCH = Topic[PrefetchQuestion, NoAnswer]("start-prefetch")
DROP_PREFETCH = Topic[PrefetchName, NoAnswer]("drop-prefetch")
