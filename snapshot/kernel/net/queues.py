"""Tells an idle TCP connection from one with a transfer in progress, by the bytes in its queues.

Clients reconnect when an idle connection is reset. A reset in a transfer loses data, unless the job retries.
"""

from __future__ import annotations

from collections.abc import Sequence

TRANSFER_BYTES = 16 << 10
"""From this many queued bytes on, a transfer is in progress. An idle connection may hold fewer: TLS session
tickets, a server's notice that it closes, or a short answer that has just arrived.
"""


def is_idle_row(words: Sequence[str]) -> bool:
    """Return whether the connection in a row of /proc/net/tcp is idle."""
    unacknowledged, unread = (int(count, 16) for count in words[4].split(":"))
    return unacknowledged + unread < TRANSFER_BYTES
