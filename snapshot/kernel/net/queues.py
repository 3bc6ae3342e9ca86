"""Tells an idle TCP connection from one with a transfer in progress, by its queues and its latest traffic.

Clients reconnect when an idle connection is reset. A reset in a transfer loses data, unless the job retries.
"""

from __future__ import annotations

from collections.abc import Sequence

TRANSFER_BYTES = 16 << 10
"""From this many queued bytes on, a transfer is in progress. An idle connection may hold fewer: TLS session
tickets, a server's notice that it closes, or a short answer that has just arrived.
"""
_RECENT_MS = 2000
_UNANSWERED_MS = 500


def is_stream(since_sent_ms: int, since_received_ms: int) -> bool:
    """Return whether data still flows one way, long after the last data the other way.

    That is an answer in pieces, such as tokens, and its queues are nearly always empty. A client of metrics
    is as busy, but gets an answer to each request at once.
    """
    is_recent = min(since_sent_ms, since_received_ms) < _RECENT_MS
    return is_recent and abs(since_sent_ms - since_received_ms) > _UNANSWERED_MS


def is_idle_row(words: Sequence[str]) -> bool:
    """Return whether the connection in a row of /proc/net/tcp is idle."""
    unacknowledged, unread = (int(count, 16) for count in words[4].split(":"))
    return unacknowledged + unread < TRANSFER_BYTES
