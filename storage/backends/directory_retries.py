"""Which faults of a file system may pass, and how long a repository in a directory waits for that."""

from __future__ import annotations

import errno
import logging
import math
import random
import time
from collections.abc import Callable
from datetime import timedelta
from typing import TypeVar

from cw_snapshot.storage.errors import ObjectUnreadableError, StoreUnreachableError
from cw_snapshot.storage.request_pool import note_retry

PATIENCE = timedelta(minutes=5)
"""How long one request is repeated. An NFS server's grace period after a failover is 90 s by default."""
SHORT_PATIENCE = timedelta(seconds=10)
"""The same where a lasting fault is more likely: for a directory that has never answered, and for a file that
opens but can't be read.
"""
TRANSIENT = frozenset({
    errno.ESTALE, errno.EIO, errno.EREMOTEIO, errno.ETIMEDOUT, errno.EAGAIN, errno.EINTR, errno.ESHUTDOWN,
    errno.ENOTCONN, errno.ECONNABORTED, errno.ECONNREFUSED, errno.ECONNRESET, errno.ECOMM, errno.ENOLINK,
    errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETRESET, errno.ENETUNREACH,
})  # fmt: skip
"""What network file systems return during a failover, an eviction or an outage."""

_FIRST_WAIT = 0.02
_LONGEST_WAIT = 5.0
_CANCEL_POLL = 0.1
_Result = TypeVar("_Result")
_log = logging.getLogger(__name__)
# Not the global generator: a fault of the store must not change a training's random numbers.
_jitter = random.SystemRandom()


class DirectoryRetries:
    """Repeats the requests to one directory, with randomized backoff. It is thread-safe."""

    def __init__(self, patience: timedelta, *, answered: bool) -> None:
        self.answered = answered
        """Whether the directory has been opened, by this process or by the one that started it."""
        self._patience = patience.total_seconds()
        self._short_patience = min(patience, SHORT_PATIENCE).total_seconds()
        self._last_unreadable = -math.inf

    def run(self, request: Callable[[], _Result], stopped: Callable[[], bool]) -> _Result:
        """Call `request` until it works, fails for good, the patience ends, or `stopped()` is true."""
        first_failures: dict[type, float] = {}
        wait = _FIRST_WAIT
        tries = 0
        while True:
            tries += 1
            try:
                return request()
            except (StoreUnreachableError, ObjectUnreadableError) as error:
                cause_errno = getattr(error.__cause__, "errno", None)
                if cause_errno not in TRANSIENT or stopped():
                    raise
                now = time.monotonic()
                # Each kind of error has its own limit, which counts from that kind's first failure.
                waited = now - first_failures.setdefault(type(error), now)
                seconds_left = self._limit(error, now) - waited
                if seconds_left <= 0:
                    if isinstance(error, ObjectUnreadableError):
                        self._last_unreadable = now
                    error.evidence.append(f"tried {tries} times in {waited:.0f} s")
                    raise
                if tries == 1:
                    _log.info("trying again for up to %.0f s: %s", seconds_left, error.message)
            note_retry()
            retry_at = now + min(seconds_left + _FIRST_WAIT, _jitter.uniform(wait / 2, wait))
            while time.monotonic() < retry_at and not stopped():
                time.sleep(min(wait / 2, _CANCEL_POLL))
            wait = min(2 * wait, _LONGEST_WAIT)

    def _limit(self, error: Exception, now: float) -> float:
        """Return for how many seconds a request that fails with `error` is repeated."""
        if not isinstance(error, ObjectUnreadableError):
            return self._patience if self.answered else self._short_patience
        # A failing disk has many such files, and a verification can't wait for each.
        disk_is_failing = now - self._last_unreadable < self._patience
        return _FIRST_WAIT if disk_is_failing else self._short_patience
