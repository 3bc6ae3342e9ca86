"""Repeating a request to an object store, with randomized backoff, while it is unreachable or overloaded."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from typing import TypeVar

import tenacity

from cw_snapshot.storage.errors import StoreError
from cw_snapshot.storage.request_pool import note_retry

_FIRST_CONTACT_TIMEOUT = timedelta(seconds=10)
"""How long to retry a store that has never answered."""
_SHORTEST_WAIT = 0.2
_LONGEST_WAIT = 5.0
"""The bounds of the wait between two tries of a request, in seconds. So a store that comes back is noticed
within the longest wait.
"""
_CANCEL_POLL = timedelta(seconds=0.1)
"""How often the wait between retries checks whether the operation was cancelled."""

T = TypeVar("T")


def retry_request(
    once: Callable[[], T],
    patience: timedelta,
    *,
    is_transient: Callable[[BaseException], bool],
    has_answered: Callable[[], bool],
    stopped: Callable[[], bool],
) -> T:
    """Call `once` until it succeeds, fails for good, or `patience` runs out.

    :param has_answered: whether the store has ever answered. If not, it gets only a short time: a wrong
        address or missing credentials are then more likely than an outage.
    :param stopped: whether the operation was cancelled.
    """
    started_at = time.monotonic()
    tries = 0

    def counted_try() -> T:
        nonlocal tries
        tries += 1
        return once()

    def should_give_up(_: object) -> bool:
        limit = patience if has_answered() else min(_FIRST_CONTACT_TIMEOUT, patience)
        return stopped() or time.monotonic() - started_at >= limit.total_seconds()

    def sleep(seconds: float) -> None:
        note_retry()
        end = time.monotonic() + seconds
        seconds_left = seconds
        while seconds_left > 0 and not stopped():
            time.sleep(min(seconds_left, _CANCEL_POLL.total_seconds()))
            seconds_left = end - time.monotonic()

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_transient),
        wait=tenacity.wait_random_exponential(_SHORTEST_WAIT, _LONGEST_WAIT),
        stop=should_give_up,
        sleep=sleep,
        reraise=True,
    )
    try:
        return retrying(counted_try)
    except StoreError as error:
        if is_transient(error):
            error.evidence.append(f"tried {tries} times in {time.monotonic() - started_at:.0f} s")
        raise
