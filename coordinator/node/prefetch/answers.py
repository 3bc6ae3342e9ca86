"""Starts a node's fetcher, and removes what it has fetched once that is no longer wanted."""

from __future__ import annotations

import json
from threading import Event

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import PREFETCH, WANTED, CacheEntry, NodeCache
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.programs import run_program
from cw_snapshot.coordinator.protocol.messages.prefetch import (
    LONGEST_PREFETCH,
    PrefetchName,
    PrefetchQuestion,
)
from cw_snapshot.coordinator.protocol.messages.topics import NoAnswer
from cw_snapshot.errors import CwError

FETCHER = "cw_snapshot.coordinator.node.prefetch.fetcher"
_dropped: dict[str, Event] = {}
"""By the token of each prefetch that this agent keeps."""


def _entry(node: str, settings: Settings, name: PrefetchName) -> CacheEntry:
    return NodeCache.of(node, settings).entry(name["job"], PREFETCH + name["token"])


def start(node: str, settings: Settings, question: PrefetchQuestion) -> NoAnswer:
    """Begin to fetch, and return at once. May be repeated."""
    entry = _entry(node, settings, question)
    dropped = runtime.new_event()

    def keep() -> None:
        with dropping(OSError, CwError), entry.in_use():
            entry.set_flag(WANTED)
            # Looked at after the flag is set, since `drop` does the two in the other order.
            if not dropped.is_set():
                run_program(FETCHER, [node, entry.name, json.dumps(question)], settings)
            dropped.wait(LONGEST_PREFETCH)
        del _dropped[question["token"]]
        remove_leftovers(node, settings)

    if _dropped.setdefault(question["token"], dropped) is dropped:
        runtime.start_thread(keep, name="prefetch")
    return {}


def drop(node: str, settings: Settings, question: PrefetchName) -> NoAnswer:
    dropped = _dropped.get(question["token"])
    # The woken thread removes the entry under this lock. It would give up if the flag vanished meanwhile.
    with NodeCache.of(node, settings).locked():
        if dropped:
            dropped.set()
        (_entry(node, settings, question).folder / WANTED).unlink(missing_ok=True)
    return {}


def remove_leftovers(node: str, settings: Settings) -> None:
    """Remove the prefetched packs that no thread of an agent keeps. That also ends their fetcher."""
    cache = NodeCache.of(node, settings)
    for entry in cache.prefetched("*"):
        with dropping(OSError, CwError), cache.locked():
            entry.remove()
