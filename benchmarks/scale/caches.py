"""What caches cost: a put beside many files, the copy to a partner, and the coordinator's messages."""

from __future__ import annotations

import os
import tempfile
import threading
from contextlib import closing
from pathlib import Path

from benchmarks.report import Row, at_most
from benchmarks.scale.costs import Cost, growth, measured
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.peers import CacheServer
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.coordinator.node.cache_service import copy_object
from cw_snapshot.storage.backends import layout
from tests.support.coordinator.simulated import SimulatedNodes

_PUTS, _PACK = 300, 32 << 20


def _pack_name(number: int) -> str:
    return layout.pack_name(f"{number:064x}")


def _puts(folder: Path, files: int) -> Cost:
    entry = NodeCache(folder / f"beside-{files}", 1 << 40).entry("job", "take")
    with entry.in_use():
        for number in range(files):
            entry.path(_pack_name(number)).touch()
        entry.put(_pack_name(files), b"the first put of a take counts the files")
        with measured(f"put into a cache of {files} files", "put", _PUTS) as cost:
            for number in range(_PUTS):
                entry.put(_pack_name(files + 1 + number), b"pack")
    return cost


def _copies(folder: Path, packs: int) -> Cost:
    """Both ends are in this process, so the cost is their sum."""
    source, name = NodeCache(folder / f"source-{packs}", 1 << 40), _pack_name(0)
    with (entry := source.entry("job", "take")).in_use():
        entry.put(name, os.urandom(_PACK))
    target = NodeCache(folder / f"target-{packs}", 1 << 40).entry("job", "take")
    with closing(CacheServer(source, "127.0.0.1")) as server, target.in_use():
        peers = {"peer": ("127.0.0.1", server.port, server.key("job").hex())}
        where = CacheLocations("job", peers, {name: (_PACK, ["peer"])})
        with (
            closing(NearestFirstBackend(str(folder / "no-store"), where)) as near,
            measured("copy between two caches", "GB", packs * _PACK / 1e9) as cost,
        ):
            kept = threading.local()
            for _ in range(packs):
                copy_object(near, target, kept, name, _PACK)
    cost.requests = packs
    return cost


def _messages(folder: Path, count: int) -> list[Cost]:
    """The agents are in this process, so processor time and memory include theirs."""
    with closing(SimulatedNodes(folder / f"nodes-{count:04}", count)) as nodes:
        with (
            nodes.taking() as (replication, pending, results),
            measured("cache messages of a take", "node", count) as take,
        ):
            assert replication.replicate(pending, results), replication.why_not
        take.transferred = nodes.message_bytes.total()
        with (
            measured("cache messages of a recovery", "node", count) as recovery,
            nodes.sources(nodes.nodes) as found,
        ):
            for tree, node in enumerate(nodes.nodes):
                nodes.restore(found, tree, node)
        recovery.transferred = nodes.message_bytes.total() - take.transferred
    return [take, recovery]


def measure(quick: bool) -> list[Cost | Row]:
    with tempfile.TemporaryDirectory(prefix="cw-scale-", dir="/dev/shm") as name:
        folder = Path(name)
        few_files, many_files = (_puts(folder, files) for files in (200, 2000 if quick else 20_000))
        copies = [_copies(folder, packs) for packs in ((1, 10) if quick else (6, 60))]
        few, many = (_messages(folder, count) for count in (8, 24 if quick else 80))
    rows = [
        growth("cache_put_cpu", few_files.cpu / _PUTS, many_files.cpu / _PUTS, unit="s/put", most=2),
        at_most("cache_copy_gil", copies[-1].gil / copies[-1].count, unit="s/GB", most=0.1),
    ]
    for what, small, large in zip(("take", "recovery"), few, many, strict=True):
        each = [(cost.transferred or 0) / cost.count for cost in (small, large)]
        rows.append(growth(f"cache_{what}_messages", each[0], each[1], unit="B/node", most=1.1))
    return [few_files, many_files, *copies, *few, *many, *rows]
