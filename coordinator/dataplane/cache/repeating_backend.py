"""Repeats the requests of one node's take after the store's backend has given up on them.

Otherwise one node's failed upload would discard what all nodes have stored, and the job would be paused
again. Only the request is repeated, not the whole tree, because a shadow frees its pages as they are read:
the failed pack's buffer or cached file is their only copy. Meanwhile the tree stays responsible for the
chunks that it has claimed for its deduplication group. It reports success only when they are durable (P3).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple, Self, TypeVar

from cw_snapshot.coordinator.dataplane.cache.forwarding_backend import ForwardingBackend
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.storage.backends.backend import Backend, StoredObject
from cw_snapshot.storage.errors import StoreKeysError, StoreUnreachableError
from cw_snapshot.storage.pages import Bytes
from cw_snapshot.storage.request_pool import note_retry

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_TRANSIENT_ERRORS = (StoreUnreachableError, StoreKeysError)
"""The errors after which a request may be repeated. Refused credentials are among them: they have worked
before the pause, so their renewal is probably late.
"""


class RequestFailed(NamedTuple):
    """The store's backend has given up on a request, for a reason that may pass."""

    times: int
    why: str


class UploadRepeats:
    """Decides whether a failed request is repeated, for all threads and page workers of one tree's take."""

    def __init__(self) -> None:
        self.job_runs = False
        """Whether the job runs while its data is stored. A stopped job must not wait (P11)."""
        self.abandoned = False
        """Whether the coordinator has given up the take."""

    def allows(self, failed: RequestFailed) -> bool:
        if not self.job_runs or self.abandoned:
            return False
        if failed.times > deadlines.UPLOAD_REPEATS:
            return False
        _log.warning("repeating a request (%d of %d): %s", failed.times, deadlines.UPLOAD_REPEATS, failed.why)
        return True


class RepeatingBackend(ForwardingBackend):
    """Repeats the uploads and reads of `store` for as long as `allows` says so."""

    def __init__(self, store: Backend, allows: Callable[[RequestFailed], bool]) -> None:
        super().__init__(store.location)
        self._store = lambda: store
        self._allows = allows
        self._stopped: Callable[[], bool] = lambda: False

    def put(self, name: str, data: Bytes) -> None:
        self._repeated(lambda: self._store().put(name, data))

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._repeated(lambda: self._store().get_range(name, offset, length))

    def list(self, prefix: str) -> Iterator[StoredObject]:
        return iter(self._repeated(lambda: tuple(self._store().list(prefix))))

    def head(self, name: str) -> int | None:
        return self._repeated(lambda: self._store().head(name))

    def with_cancellation(self, stopped: Callable[[], bool]) -> Self:
        view = super().with_cancellation(stopped)
        view._stopped = stopped
        return view

    def _repeated(self, request: Callable[[], _T]) -> _T:
        failures = 0
        while True:
            try:
                return request()
            except _TRANSIENT_ERRORS as error:
                failures += 1
                if self._stopped() or not self._allows(RequestFailed(failures, error.message)):
                    if failures > 1:
                        error.evidence.append(f"the node has begun this request {failures} times")
                    raise
            note_retry()
            time.sleep(deadlines.UPLOAD_REPEAT_WAIT.total_seconds())
