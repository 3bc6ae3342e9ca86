"""Ask the agents which snapshots and objects their caches hold."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.coordinator.cache.pins import CachePin
from cw_snapshot.coordinator.cache.read_backend import CacheLocations
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import (
    CacheAnswer,
    CacheEntryJson,
    CacheLook,
    CacheQuestion,
)
from cw_snapshot.errors import CwError

SHORT_TIMEOUT = timedelta(seconds=3)
"""The timeout for asking nodes that may be dead."""
_AT_ONCE = 128


def ask_caches(
    cluster: Cluster, questions: Mapping[str, CacheQuestion], limit: timedelta
) -> dict[str, CacheAnswer | CwError]:
    """Send each node's agent the request about its snapshot cache that `questions` has for that node, in
    parallel. Return the answer or error by node. If a signal interrupts us, the calls are cancelled at once.
    """

    def one(node: str) -> CacheAnswer | CwError:
        try:
            return clients[node].ask(topics.CACHE, questions[node], limit)
        except CwError as error:
            return error

    # Closing the channels cancels the calls, so it comes before the pool waits for its threads.
    with ThreadPoolExecutor(_AT_ONCE) as pool, cluster.connect(list(questions)) as clients:
        return dict(zip(questions, pool.map(one, questions), strict=True))


@dataclass(slots=True)
class PinnedSnapshot:
    """A snapshot that is pinned, and so protected from eviction, in the cache of at least one node."""

    pin: CachePin
    entry: str
    """The name of the folder that holds this snapshot in the nodes' caches."""
    nodes: list[str] = field(default_factory=list)
    flags: set[str] = field(default_factory=set)
    busy: bool = False
    """True while the take that makes this snapshot still runs."""


class CacheInventory:
    """What some nodes have cached of a job, or of all jobs."""

    def __init__(self, cluster: Cluster, nodes: Iterable[str], job: str | None, limit: timedelta) -> None:
        self._job = job or ""
        self.limits: dict[str, int] = {}
        """The size of each node's cache in bytes. Nodes without a cache are left out."""
        self.errors: dict[str, CwError] = {}
        self.pinned: dict[str, PinnedSnapshot] = {}
        """The snapshots that at least one node's cache has marked complete (pinned), by the name of their
        cache folder.
        """
        self.unpinned: set[str] = set()
        """The takes' cache folders for which no node has a readable pin file, the file that marks a cached
        snapshot complete.
        """
        self.damaged: set[str] = set()
        """The takes' cache folders whose pin file, which describes the cached snapshot, exists but can be
        read on no node.
        """
        self.having: dict[tuple[str, int], list[str]] = {}
        """The nodes whose caches hold each pack, index or manifest. The key is the object's name and its size
        in bytes.
        """
        self._peers: dict[str, tuple[str, int, str]] = {}
        questions = {node: CacheLook(step="look", job=job) for node in nodes if node in cluster.nodes}
        for node, answer in ask_caches(cluster, questions, limit).items():
            if isinstance(answer, CwError):
                self.errors[node] = answer
            elif answer:
                host = cluster.address(node).rpartition(":")[0].strip("[]")
                self.limits[node], self._peers[node] = answer["limit"], (host, answer["port"], answer["key"])
                for entry in answer["shelves"]:
                    self._add(node, entry)
        self.unpinned -= self.pinned.keys()
        self.damaged -= self.pinned.keys()

    def _add(self, node: str, entry: CacheEntryJson) -> None:
        for one in entry["objects"].items():
            if node not in self.having.setdefault(one, []):
                self.having[one].append(node)
        if pin := CachePin.from_json(entry["pin"]):
            known = self.pinned.setdefault(entry["name"], PinnedSnapshot(pin, entry["name"]))
            known.nodes.append(node)
            known.flags.update(entry["flags"])
            known.busy |= entry["busy"]
        else:
            self.unpinned.add(entry["name"])
            if entry["pin"] is not None:
                self.damaged.add(entry["name"])

    def missing(self, pin: CachePin) -> list[str]:
        """Return the names of a cached snapshot's packs, indexes and manifests that are in none of the
        answering nodes' caches.
        """
        return [name for name, size in pin.objects.items() if (name, size) not in self.having]

    def locations(self, objects: Mapping[str, int]) -> CacheLocations:
        """Return which nodes cache each of the given repository objects, such as packs, and how to reach
        those nodes' caches.

        :param objects: the size in bytes of each object, by its name.
        """
        found = {name: (size, self.having.get((name, size), [])) for name, size in objects.items()}
        peers = {node: self._peers[node] for _, nodes in found.values() for node in nodes}
        return CacheLocations(self._job, peers, found)
