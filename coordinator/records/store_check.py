"""Notes when the leading policy runner last knew the records of unchanged jobs to be complete.

A store that was emptied has no such note, and one that was restored from a backup has an old one. So a node
can tell that a missing record proves nothing, and the leader that it must rebuild the records from the
repository (docs/internals/saved-work.md).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import msgspec

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.records.store.typed import get_as

RENEW_SECONDS = 15.0
_VALID_SECONDS = 4 * RENEW_SECONDS
_REBUILD_SECONDS = 86_400.0
"""A store without faults is compared with the repository this often, for snapshots that have no record."""
_KEY = "unchanged/checked.json"


@dataclass(frozen=True, slots=True)
class StoreCheck:
    at: float
    version: Literal[1] = 1

    def is_recent(self, now: float) -> bool:
        return now - self.at < _VALID_SECONDS


def last_check(store: ClusterStore) -> StoreCheck:
    return get_as(store, _KEY, StoreCheck) or StoreCheck(0)


def withdraw_check(store: ClusterStore) -> None:
    store.update(_KEY, lambda _: None)


class StoreChecker:
    """The leader's side: call :meth:`renew` every `RENEW_SECONDS`."""

    def __init__(self, store: ClusterStore) -> None:
        self._store = store
        self._written: StoreCheck | None = None
        self._rebuilt_at = 0.0

    @property
    def is_checked(self) -> bool:
        return self._written is not None and self._written.is_recent(runtime.time())

    def renew(self, rebuild: Callable[[], object]) -> None:
        """Renew the note. First call `rebuild`, unless the store still has what this process wrote last."""
        stored = self._store.get(_KEY)
        is_continuous = stored and self._written and stored.document == msgspec.to_builtins(self._written)
        if not is_continuous:
            self._written = None
        if not is_continuous or runtime.time() - self._rebuilt_at > _REBUILD_SECONDS:
            rebuild()
            self._rebuilt_at = runtime.time()
        check = StoreCheck(runtime.time())
        # This fails if the store was replaced during the rebuild.
        self._store.put(_KEY, msgspec.to_builtins(check), stored.version if stored else None)
        self._written = check
