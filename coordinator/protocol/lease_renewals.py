"""The UDP datagrams with which a tree's guard renews its lease with the witnesses; see `lease_rules`.

A datagram is ASK or GRANT, then a `Renewal` as a JSON list, then the HMAC-SHA-256 of both.
"""

from __future__ import annotations

import hmac
import json
import time
from collections.abc import Callable
from typing import NamedTuple

ASK = b"cw-lease-1?"
GRANT = b"cw-lease-1!"
MAX_BYTES = 1200
_SIGNATURE_BYTES = 32


def now() -> float:
    """Return the time by which leases are measured: seconds of CLOCK_BOOTTIME, which can't be set, and keeps
    counting during a suspend.
    """
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Renewal(NamedTuple):
    """A guard's request to renew its lease. The grant repeats all fields, so it can't be replayed to another
    guard or at a later time.
    """

    job: str
    serial: int
    guard: str
    tree: int
    node: str
    witness: str
    sent: float
    """When the request was sent, on the guard's clock."""

    def signed(self, kind: bytes, key: str) -> bytes:
        text = kind + json.dumps(self).encode()
        return text + hmac.digest(bytes.fromhex(key), text, "sha256")


def verify_renewal(datagram: bytes, kind: bytes, key_of: Callable[[str], str | None]) -> Renewal | None:
    """Decode a lease's renewal request or grant, whichever `kind` names. Return None if the datagram is
    malformed or not properly signed.

    :param key_of: returns the key of a job's lease. It is called with untrusted job ids.
    """
    try:
        renewal = Renewal(*json.loads(datagram[len(kind) : -_SIGNATURE_BYTES]))
        key = key_of(str(renewal.job))
        return renewal if key and hmac.compare_digest(datagram, renewal.signed(kind, key)) else None
    except (ValueError, TypeError, RecursionError):
        return None
