"""Copies the packs of a node's trees into its cache, until their restore begins.

    cw-fetcher NODE ENTRY QUESTION

The agent starts it as a fork, so its arguments, which hold the repository's key, are not public.
Nothing is verified here, since the restore verifies every chunk and reads another copy of a damaged one.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import wait
from pathlib import Path
from typing import NamedTuple

import numpy as np

from cw_snapshot.coordinator.config.settings import load_settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import RESTORING, WANTED, CacheEntry, NodeCache
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.protocol.messages.prefetch import PrefetchedTree, PrefetchQuestion
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import MasterKey
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.reader import TreeReader

_log = logging.getLogger("cw_snapshot.coordinator.node.prefetch.fetcher")
_LEAST_THREADS = 4
_MOST_THREADS = 32
"""Each holds one pack in memory."""
_LEAST_SHARE = 0.25
"""A pack of which a tree needs less is left to the restore, which reads only that part."""
_POLL_SECONDS = 0.1
_LAST_REQUESTS_SECONDS = 10.0
"""How long a restore waits at most for the packs that are under way when it begins."""


class WantedPack(NamedTuple):
    name: str
    size: int
    source: Backend


class TreePacks(NamedTuple):
    packs: list[WantedPack]
    """Those of which it needs the most come first."""
    memory_bytes: int
    """What the restored tree will occupy."""


def _packs_of(tree: PrefetchedTree, question: PrefetchQuestion) -> TreePacks:
    # Without this node's own cache, where it would wait for the packs that it is to fetch.
    source = NearestFirstBackend(question["url"], CacheLocations(**tree["caches"]))
    keys = [MasterKey(bytes.fromhex(question["key"]))] if question["key"] else []
    ref = ManifestRef(tree["manifest"], tree["size"], peers=tuple(tree["peers"]))
    reader = TreeReader(Repository.open(source, keys), ref)
    index, table = reader.locate()
    needed_bytes = np.bincount(table.pack, table.stored, len(index.packs))
    shares = needed_bytes / np.array(index.pack_sizes)
    packs = [
        WantedPack(layout.pack_name(index.packs[number]), index.pack_sizes[number], source)
        for number in np.argsort(-shares, kind="stable")
        if shares[number] >= _LEAST_SHARE
    ]
    pages = sum(int(stream.extents["pages"].sum(dtype=np.int64)) for stream in reader.streams.values())
    return TreePacks(packs, pages * PAGE_SIZE)


def room_for_packs(job_memory: int, trees_memory: int, folder: Path) -> int:
    """Return how many bytes may be fetched.

    The packs and the restored trees together fit into the job's memory. So the packs stay in the page cache,
    the restore waits for no disk, and no neighbour gives up memory. Half of the disk's free space is left.
    """
    memory = min(job_memory, procfs.meminfo()["MemAvailable"])
    return min(memory - trees_memory, shutil.disk_usage(folder).free // 2)


def _fitting(packs: list[WantedPack], room: int) -> Iterator[WantedPack]:
    for pack in packs:
        room -= pack.size
        if room < 0:
            return
        yield pack


def _copy(pack: WantedPack, entry: CacheEntry) -> int:
    """Return the bytes copied."""
    with entry.fetching(pack.name):
        # Looked at under the lock, so that the restore either waits for this copy or gets none.
        if (entry.folder / RESTORING).exists():
            return 0
        entry.put(pack.name, pack.source.get_range(pack.name, 0, pack.size))
    return pack.size


def fetch(node: str, entry_name: str, question: PrefetchQuestion) -> None:
    settings = load_settings(os.environ, {})
    job = question["job"]
    cache = NodeCache.of(node, settings)
    threads = min(max(settings.threads, _LEAST_THREADS), _MOST_THREADS)
    with runtime.thread_pool(threads, "prefetch") as pool:
        trees = list(pool.map(lambda tree: _packs_of(tree, question), question["trees"]))
        packs = {pack.name: pack for tree in trees for pack in tree.packs if not cache.has(job, pack.name)}
        room = room_for_packs(
            question["memory_bytes"], sum(tree.memory_bytes for tree in trees), cache.folder
        )
        entry = NodeCache(cache.folder, cache.limit or sys.maxsize).entry(job, entry_name)
        copied = sum(pool.map(lambda pack: _copy(pack, entry), _fitting(list(packs.values()), room)))
    lacking = sum(pack.size for pack in packs.values())
    _log.info("%s: prefetched %d of %d MiB, with room for %d", job, copied >> 20, lacking >> 20, room >> 20)


def main(node: str, entry_name: str, question: PrefetchQuestion) -> None:
    entry = NodeCache.of(node, load_settings(os.environ, {})).entry(question["job"], entry_name)
    fetching = runtime.in_background(lambda: fetch(node, entry_name, question))
    give_up_at = math.inf
    while not wait([fetching], _POLL_SECONDS).done:
        if (entry.folder / RESTORING).exists():
            give_up_at = min(give_up_at, runtime.monotonic() + _LAST_REQUESTS_SECONDS)
        # A job that starts from the top may need the link for its own checkpoint, so no request is finished.
        if not (entry.folder / WANTED).exists() or runtime.monotonic() > give_up_at:
            os._exit(0)
    try:
        fetching.result()
    except (CwError, OSError) as error:  # the restore fetches the rest, and reports what is wrong
        _log.info("%s: the prefetch has ended early: %s", question["job"], error)


if __name__ == "__main__":
    set_up_logging("fetcher")
    main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]))
