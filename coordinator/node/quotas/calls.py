"""Limits on the calls that an agent answers at once for ordinary users and for containers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from cw_snapshot.coordinator.host import caller_context, runtime
from cw_snapshot.coordinator.host.caller_context import RequesterJson
from cw_snapshot.coordinator.node.quotas.slots import SlotCounter, SlotLimit
from cw_snapshot.coordinator.records.owners import ROOT, of_uid

EACH = 64
TOTAL = 512
"""The most concurrent calls of one kind: `EACH` for one owner, and `TOTAL` for all owners together."""
_KINDS = {"operate": "operations", "end": "stops"}
_UNLIMITED = {"describe", "job", "settle", "answer", "notice", "lease", "guard"}
"""The names of the calls to an agent that don't count against an owner's limit on concurrent calls: gRPC
methods, and topics of the general-purpose method `Ask`. They are short, and a node that refused them would
seem dead.
"""


class CallLimiter:
    """Limits how many calls of each owner an agent serves at once. Thread-safe."""

    def __init__(self) -> None:
        self._slots = SlotCounter()
        self._lock = runtime.new_lock()

    @contextmanager
    def counting(self, call: str, caller: RequesterJson) -> Iterator[None]:
        """A context that counts a call to the agent against its owner's limit on concurrent calls. Root's
        calls are not counted.

        :param call: the gRPC method's name or, for the general-purpose method `Ask`, the topic asked about.
        :raises LimitError: the owner already has too many calls of that kind in progress.
        """
        uid = caller_context.ordinary_uid(caller)
        owner = caller.get("owner", ROOT) if uid is None else of_uid(uid)
        if owner == ROOT or call in _UNLIMITED:
            yield
            return
        limit = SlotLimit(f"{_KINDS.get(call, 'other calls')} of an owner on a node", EACH, TOTAL)
        with self._lock:
            self._slots.acquire(limit, owner)
        try:
            yield
        finally:
            with self._lock:
                self._slots.release(limit, owner)
