"""The agent's side of its cache: the coordinator's questions, and clearing out what ended jobs have left."""

from __future__ import annotations

import logging
import os
import threading
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot.coordinator.cache.node_cache import (
    DURABLE,
    IDLE,
    PARTNER,
    PIN,
    SUPERSEDED,
    CacheEntry,
    NodeCache,
)
from cw_snapshot.coordinator.cache.peers import CacheServer
from cw_snapshot.coordinator.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.coordinator.records.jobs.local import JobState, tree_stores
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError
from cw_snapshot.storage.errors import ObjectMissingError

_SWEEP_EVERY = timedelta(minutes=1)
_IDLE_AFTER, _GONE_AFTER = timedelta(hours=1), timedelta(days=1)
_FETCHERS = 4
_servers: dict[str, CacheServer] = {}


def start(node: str, settings: Settings, address: str) -> None:
    """Serve the cache on the host of the agent's HOST:PORT, and sweep it from now on."""
    cache = NodeCache.of(node, settings)
    _servers[node] = CacheServer(cache, address.rpartition(":")[0].strip("[]"))

    def keep_sweeping() -> None:
        while True:
            time.sleep(_SWEEP_EVERY.total_seconds())
            try:
                sweep(cache, settings.state_dir, time.time())
            except (OSError, CwError) as error:
                logging.getLogger(__name__).warning("warning: the cache can't be swept: %s", error)

    threading.Thread(target=keep_sweeping, name="cache-sweep", daemon=True).start()


def sweep(cache: NodeCache, state_dir: Path, now: float) -> None:
    """Let the pins of jobs that don't run here expire. Slowly: a job that waits for its recovery looks like
    one that has failed. A pin's modification time says when its job was last seen."""
    with cache.locked():
        for shelf in cache.entries():
            with suppress(CwError):  # a damaged record
                if not shelf.busy:
                    _expire(shelf, state_dir, now)


def _expire(shelf: CacheEntry, state_dir: Path, now: float) -> None:
    if not shelf.pinned:
        if now - shelf.folder.stat().st_mtime > _IDLE_AFTER.total_seconds():
            shelf.remove()
        return
    trees = [store.find(shelf.job) for store in tree_stores(state_dir).values() if store.knows(shelf.job)]
    unseen = timedelta(seconds=now - (shelf.folder / PIN).stat().st_mtime)
    finished = all(tree.state is JobState.ENDED and not (tree.exit_code or tree.signal) for tree in trees)
    if any(tree.runs for tree in trees):
        os.utime(shelf.folder / PIN, (now, now))
        (shelf.folder / IDLE).unlink(missing_ok=True)
    elif unseen > _GONE_AFTER:
        shelf.remove()
    elif trees and PARTNER not in shelf.flags and (finished or unseen > _IDLE_AFTER):
        shelf.set_flag(IDLE)


def look(node: str, settings: Settings, question: Facts) -> Facts:
    """The `shelves` of `job` (null: of all), the `limit`, and `port` and `key` for reading."""
    cache, job = NodeCache.of(node, settings), question["job"]
    with cache.locked():
        shelves = [
            {"name": s.name, "pin": s.read_pin(), "flags": s.flags, "busy": s.busy, "objects": s.objects()}
            for s in cache.entries(job)
        ]
    server = _servers[node]
    return {"limit": cache.limit, "port": server.port, "key": server.key(job or "").hex(), "shelves": shelves}


def put(node: str, settings: Settings, question: Facts) -> Facts:
    """Put the object `name` with `data` (base64) on `shelf` of `job`."""
    shelf = NodeCache.of(node, settings).entry(question["job"], question["shelf"])
    with shelf.in_use():
        shelf.put(question["name"], b64decode(question["data"]))
    return {}


def fill(node: str, settings: Settings, question: Facts) -> Facts:
    """Get all objects of `where` (`CacheLocations`) onto `shelf` of `job`; from `store` if no cache has
    them.
    """
    shelf = NodeCache.of(node, settings).entry(question["job"], question["shelf"])
    where = CacheLocations(**question["where"])
    with shelf.in_use(), closing(NearestFirstBackend(question["store"], where)) as source:
        missing = {
            name: size for name, (size, _) in where.objects.items() if not shelf.link_existing(name, size)
        }
        with ThreadPoolExecutor(_FETCHERS, "cache-fill") as pool:
            list(pool.map(lambda name: shelf.put(name, source.get_range(name, 0, missing[name])), missing))
    return {}


def pin(node: str, settings: Settings, question: Facts) -> Facts:
    """Give `shelf` of `job` its `pin`, provided that it has all of `names`. A `partner` runs no tree."""
    shelf = NodeCache.of(node, settings).entry(question["job"], question["shelf"])
    with shelf.in_use():
        if missing := set(question["names"]) - shelf.objects().keys():
            raise ObjectMissingError(name=min(missing), store="the cache")
        if question["partner"]:
            shelf.set_flag(PARTNER)
        shelf.pin(question["pin"])
    return {}


def settle(node: str, settings: Settings, question: Facts) -> Facts:
    """`remove` some shelves of `job`, and flag others as `durable` or `superseded`."""
    cache = NodeCache.of(node, settings)
    with cache.locked():
        for shelf in cache.entries(question["job"]):
            for flag in (DURABLE, SUPERSEDED):
                if shelf.name in question.get(flag, ()):
                    shelf.set_flag(flag)
            if shelf.name in question.get("remove", ()):
                shelf.remove()
    return {}


STEPS = {step.__name__: step for step in (look, put, fill, pin, settle)}
