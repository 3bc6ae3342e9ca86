"""The agent's side of its cache: it answers the coordinator's questions, and clears out what ended jobs have
left.

The cache has one *entry* for each take: a folder of repository objects, which messages call a `shelf`. The
objects of one tree are that tree's *share*. A node caches the shares of its own trees, and those of one other
node, whose *partner* it is. An entry is *pinned* once its objects are checked: its pin.json then names its
shares, and protects it from eviction. See docs/internals/cache.md.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import assert_never

import numpy as np

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import (
    AWAITS_UPLOAD,
    DURABLE,
    IDLE,
    PARTNER,
    PIN,
    SUPERSEDED,
    CacheEntry,
    CacheFullError,
    NodeCache,
)
from cw_snapshot.coordinator.dataplane.cache.peers import CacheServer
from cw_snapshot.coordinator.dataplane.cache.pins import CachePin
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.dataplane.cache.shares import is_complete, listing_of
from cw_snapshot.coordinator.dataplane.cache.upload_orders import UploadOrder
from cw_snapshot.coordinator.node.saves import uploaders
from cw_snapshot.coordinator.protocol.messages.topics import (
    CacheAnswer,
    CacheEntryJson,
    CacheFill,
    CacheLook,
    CachePinning,
    CacheQuestion,
    CacheSettle,
)
from cw_snapshot.coordinator.records.jobs.local import JobState, JobStore, tree_stores
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.contents import on_tmpfs
from cw_snapshot.storage.backends.backend import WHOLE_PACK, Backend
from cw_snapshot.storage.errors import ObjectMissingError

_SWEEP_EVERY = timedelta(minutes=1)
_IDLE_AFTER = timedelta(hours=1)
_GONE_AFTER = timedelta(days=1)
_LEAST_FETCHERS = 4
_MOST_FETCHERS = 16
"""How many objects an agent copies at once: one for each CPU, within these bounds. Each is held in memory."""
_servers: dict[str, CacheServer] = {}


def start(node: str, settings: Settings, address: str) -> None:
    """Let other nodes read this node's cache, at the host of the agent's HOST:PORT, and start a thread that
    expires old cached snapshots and has saves uploaded.
    """
    cache = NodeCache.of(node, settings)
    _servers[node] = CacheServer(cache, address.rpartition(":")[0].strip("[]"))

    def keep_sweeping() -> None:
        while True:
            uploaders.start_missing(node, settings)
            time.sleep(_SWEEP_EVERY.total_seconds())
            try:
                sweep(cache, settings.state_dir, time.time())
            except (OSError, CwError) as error:
                logging.getLogger(__name__).warning(
                    "warning: old data can't be removed from the cache: %s", error
                )

    threading.Thread(target=keep_sweeping, name="cache-sweep", daemon=True).start()


def sweep(cache: NodeCache, state_dir: Path, now: float) -> None:
    """Expire the snapshots in this node's cache whose jobs don't run here: first allow their eviction, later
    remove them.

    They are kept for hours, because a job that waits for its recovery looks like one that has failed. The
    modification time of each cached snapshot's pin.json says when its job was last seen running.
    """
    with cache.locked():
        for entry in cache.entries():
            with suppress(CwError):  # a damaged record
                if not entry.busy:
                    _expire(entry, state_dir, now)


def _expire(entry: CacheEntry, state_dir: Path, now: float) -> None:
    """Remove an entry, or flag it as IDLE, which allows its eviction, if it has been unused for long."""
    if not entry.pinned:
        if now - entry.folder.stat().st_mtime > _IDLE_AFTER.total_seconds():
            entry.remove()
        return
    if AWAITS_UPLOAD in entry.flags:
        return
    stores = [JobStore(state_dir), *tree_stores(state_dir).values()]  # the first has jobs of one container
    trees = [store.find(entry.job) for store in stores if store.knows(entry.job)]
    since_last_run = timedelta(seconds=now - (entry.folder / PIN).stat().st_mtime)
    finished = all(tree.state is JobState.ENDED and not (tree.exit_code or tree.signal) for tree in trees)
    if any(tree.runs for tree in trees):
        os.utime(entry.folder / PIN, (now, now))
        (entry.folder / IDLE).unlink(missing_ok=True)
    elif since_last_run > _GONE_AFTER:
        entry.remove()
    elif not trees or PARTNER in entry.flags:
        return  # the job may be running on other nodes, which this node's records don't show
    elif finished or since_last_run > _IDLE_AFTER:
        entry.set_flag(IDLE)


def answer(node: str, settings: Settings, question: CacheQuestion) -> CacheAnswer:
    """Carry out a coordinator's request to this node's cache of snapshots: list the cached snapshots, add
    data to one, protect one from eviction, or mark or remove some.
    """
    if question["step"] == "look":
        return _look(node, settings, question)
    if question["step"] == "fill":
        _fill(node, settings, question)
    elif question["step"] == "pin":
        _pin(node, settings, question)
    elif question["step"] == "settle":
        _settle(node, settings, question)
    else:
        assert_never(question)
    return {}


def _look(node: str, settings: Settings, question: CacheLook) -> CacheAnswer:
    """List the takes in this node's cache, with the cache's size limit and the port and key with which other
    nodes read from it.
    """
    cache = NodeCache.of(node, settings)
    job = question["job"]
    with cache.locked():
        entries = [_describe(entry) for entry in cache.entries(job)]
    server = _servers[node]
    key = server.key(job or "").hex()
    return {
        "limit": cache.limit,
        "port": server.port,
        "key": key,
        "shelves": entries,
        # The scheduler promises a job's memory to the next job, so a save must not stay in a tmpfs.
        "keeps_saves": not on_tmpfs(cache.folder),
    }


def _describe(entry: CacheEntry) -> CacheEntryJson:
    """Describe an entry for the coordinator. `complete` lists the trees whose share lacks no object. Only
    an entry that an earlier release has pinned without shares has its single objects listed.
    """
    document = entry.read_pin()
    pin = CachePin.from_json(document)
    objects = entry.objects() if pin else {}
    shares = pin.shares if pin else {}
    return {
        "name": entry.name,
        "pin": document,
        "flags": entry.flags,
        "busy": entry.busy,
        "objects": {} if shares else objects,
        "complete": [tree for tree, share in shares.items() if is_complete(entry, share, objects)],
    }


def _fill(node: str, settings: Settings, question: CacheFill) -> None:
    """Copy the repository objects of one snapshot that this node's cache lacks into it: from other nodes'
    caches, or from the store if none has them.
    """
    cache = NodeCache.of(node, settings)
    entry = cache.entry(question["job"], question["shelf"])
    locations = CacheLocations(**question["where"])
    with entry.in_use(), closing(NearestFirstBackend(question["store"], locations, node, cache)) as source:
        needed_sizes = source.cached_objects()
        present_sizes = entry.objects()
        if sum({**present_sizes, **needed_sizes}.values()) > cache.limit:
            raise CacheFullError(limit=cache.limit >> 20)
        # An object that the cache already has for another take is linked here, and need not be fetched.
        missing = {
            name: size
            for name, size in needed_sizes.items()
            if present_sizes.get(name) != size and not entry.link_existing(name, size)
        }
        fetchers = min(max(settings.threads, _LEAST_FETCHERS), _MOST_FETCHERS)
        with ThreadPoolExecutor(fetchers, "cache-fill") as pool:
            copy = partial(copy_object, source, entry, threading.local())
            list(pool.map(copy, missing.keys(), missing.values()))  # list() raises the threads' errors


def copy_object(
    source: Backend, entry: CacheEntry, per_thread: threading.local, name: str, size: int
) -> None:
    """Copy one object into `entry`, through a buffer that each thread keeps in `per_thread`."""
    if len(getattr(per_thread, "buffer", ())) <= size:
        per_thread.buffer = np.empty(max(size, WHOLE_PACK), np.uint8).data
    entry.put(name, source.get_range_into(name, 0, per_thread.buffer[:size]))


def _pin(node: str, settings: Settings, question: CachePinning) -> None:
    """Protect one take in this node's cache from eviction, provided that all objects of the pin's shares are
    there.
    """
    entry = NodeCache.of(node, settings).entry(question["job"], question["shelf"])
    with entry.in_use():
        present_sizes = entry.objects()
        pin = CachePin.from_json(question["pin"])
        shares = pin.shares.values() if pin else ()
        missing = {listing_of(share) for share in shares if not is_complete(entry, share, present_sizes)}
        if missing:
            raise ObjectMissingError(name=min(missing), store="the cache")
        if question["partner"]:
            entry.set_flag(PARTNER)
        if "upload_to" in question:  # first, so that no pinned save lacks it
            UploadOrder(question["upload_to"], question["incarnation"]).write(entry)
        entry.pin(question["pin"])
    if "upload_to" in question:
        uploaders.start_missing(node, settings)


def _settle(node: str, settings: Settings, question: CacheSettle) -> None:
    """Remove some of a job's snapshots from this node's cache. Mark others as durable, or as `superseded`: a
    newer snapshot is durable, so they may be evicted.
    """
    cache = NodeCache.of(node, settings)
    with cache.locked():
        for entry in cache.entries(question["job"]):
            if entry.name in question.get("durable", ()):
                entry.set_flag(DURABLE)
            if entry.name in question.get("superseded", ()):
                entry.set_flag(SUPERSEDED)
            if entry.name in question.get("remove", ()):
                entry.remove()
