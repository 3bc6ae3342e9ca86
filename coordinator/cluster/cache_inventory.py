"""Asking agents about their caches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.coordinator.cache.pins import CachePin
from cw_snapshot.coordinator.cache.read_backend import CacheLocations
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.protocol.transport import Facts
from cw_snapshot.errors import CwError

SHORT_TIMEOUT = timedelta(seconds=3)
"""For nodes that may be dead."""
_AT_ONCE = 128


def ask_caches(
    cluster: Cluster, questions: Mapping[str, Facts], limit: timedelta
) -> dict[str, Facts | CwError]:
    """Each node's answer or error. Unlike with `ask_all`, a signal ends the wait at once."""

    def one(node: str) -> Facts | CwError:
        try:
            return clients[node].ask("cache", questions[node], limit)
        except CwError as error:
            return error

    # Closing the channels cancels the calls, so it comes before the pool waits for its threads.
    with ThreadPoolExecutor(_AT_ONCE) as pool, cluster.connect(list(questions)) as clients:
        return dict(zip(questions, pool.map(one, questions), strict=True))


@dataclass(slots=True)
class PinnedSnapshot:
    """A snapshot that is pinned on at least one node."""

    pin: CachePin
    shelf: str
    nodes: list[str] = field(default_factory=list)
    flags: set[str] = field(default_factory=set)
    busy: bool = False
    """Its take still runs."""


class CacheInventory:
    """What some nodes have cached of a job, or of all jobs."""

    def __init__(self, cluster: Cluster, nodes: Iterable[str], job: str | None, limit: timedelta) -> None:
        self._job = job or ""
        self.limits: dict[str, int] = {}
        """Bytes, for the nodes that have a cache."""
        self.errors: dict[str, CwError] = {}
        self.pinned: dict[str, PinnedSnapshot] = {}
        """By shelf."""
        self.unpinned: set[str] = set()
        """Shelves that no node has a readable pin for."""
        self.damaged: set[str] = set()
        """Those of them that have an unreadable one."""
        self.having: dict[tuple[str, int], list[str]] = {}
        """Nodes by an object's name and size."""
        self._peers: dict[str, tuple[str, int, str]] = {}
        questions = {node: {"step": "look", "job": job} for node in nodes if node in cluster.nodes}
        for node, told in ask_caches(cluster, questions, limit).items():
            if isinstance(told, CwError):
                self.errors[node] = told
            elif told:
                host = cluster.address(node).rpartition(":")[0].strip("[]")
                self.limits[node], self._peers[node] = told["limit"], (host, told["port"], told["key"])
                for shelf in told["shelves"]:
                    self._add(node, shelf)
        self.unpinned -= self.pinned.keys()
        self.damaged -= self.pinned.keys()

    def _add(self, node: str, shelf: Facts) -> None:
        for one in shelf["objects"].items():
            if node not in self.having.setdefault(one, []):
                self.having[one].append(node)
        if pin := CachePin.from_json(shelf["pin"]):
            known = self.pinned.setdefault(shelf["name"], PinnedSnapshot(pin, shelf["name"]))
            known.nodes.append(node)
            known.flags.update(shelf["flags"])
            known.busy |= shelf["busy"]
        else:
            self.unpinned.add(shelf["name"])
            if shelf["pin"] is not None:
                self.damaged.add(shelf["name"])

    def missing(self, pin: CachePin) -> list[str]:
        """The objects of a snapshot that none of the nodes has."""
        return [name for name, size in pin.objects.items() if (name, size) not in self.having]

    def locations(self, objects: Mapping[str, int]) -> CacheLocations:
        """:param objects: bytes by name."""
        found = {name: (size, self.having.get((name, size), [])) for name, size in objects.items()}
        peers = {node: self._peers[node] for _, nodes in found.values() for node in nodes}
        return CacheLocations(self._job, peers, found)
