"""Ask the agents which snapshots their caches hold, and have them add objects to a cached snapshot.

A node's cache has one entry for each take, with the same name on all nodes. (The protocol's field for it is
`shelf`.) Once a node has its part of the snapshot, it adds a pin to the entry: a file that describes the
snapshot and protects the entry from eviction (docs/internals/cache.md).

A pin has one of two formats:

- By shares. A share is the repository objects that one tree needs. `pin.shares` has this node's shares, and
  `pin.objects` is empty. The agent itself reports which of its shares lack no object.
- By index, as earlier releases have left it. `pin.objects` names every object of the snapshot, and
  `pin.trees` is 0. We compare that list with the objects that the agents report.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_each, slow_nodes
from cw_snapshot.coordinator.dataplane.cache.pins import CachePin
from cw_snapshot.coordinator.dataplane.cache.read_backend import CacheLocations
from cw_snapshot.coordinator.dataplane.cache.shares import HeldShare
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import (
    CacheAnswer,
    CacheEntryJson,
    CacheFill,
    CacheLook,
    CachePinning,
    CacheQuestion,
)
from cw_snapshot.errors import CwError
from cw_snapshot.storage.format.commit import Commit

SHORT_TIMEOUT = timedelta(seconds=3)
"""The timeout for asking nodes that may be dead."""


def ask_caches(
    cluster: Cluster, questions: Mapping[str, CacheQuestion], limit: timedelta
) -> dict[str, CacheAnswer | CwError]:
    """Send each node's agent the request about its snapshot cache that `questions` has for that node, in
    parallel. Return the answer or error by node.
    """
    with cluster.connect(list(questions)) as clients:
        addressed_questions = {node: (client, questions[node]) for node, client in clients.items()}
        # `only_reads` lets calls be repeated or abandoned. That suits writes too: every cache request may be
        # repeated, and an interrupted take must not wait for a copy that takes minutes.
        return ask_each(topics.CACHE, addressed_questions, limit, only_reads=True)


@dataclass(frozen=True, slots=True)
class EntryOnNodes:
    """The entry of one take in the nodes' caches."""

    cluster: Cluster
    job: str
    name: str
    store: str
    """The repository's path or URL."""
    left_out: dict[str, str] | None = None
    """The caller's dictionary, to which the methods add each node that fails, with the reason. Such a node is
    not asked again. With None, the methods raise the first error of any node instead.
    """

    def fill(self, wanted: Mapping[str, CacheLocations]) -> None:
        """Have each node fetch those of its wanted objects that it lacks."""
        self._ask(
            {
                node: CacheFill(
                    step="fill", job=self.job, shelf=self.name, store=self.store, where=locations.to_json()
                )
                for node, locations in wanted.items()
            }
        )

    def pin(self, pins: Mapping[str, CachePin], pending: Commit, *, awaits_upload: bool = False) -> None:
        """Have each node store its pin. A node does so only if its entry has all objects of the pin's shares.

        :param pending: the commit that the take is going to write. A node without a tree in it is a
            `partner`, which only keeps a second copy.
        :param awaits_upload: the snapshot is a save, which these nodes are to upload.
        """
        nodes_with_trees = {tree.node for tree in pending.nodes}
        questions = {
            node: CachePinning(
                step="pin",
                job=self.job,
                shelf=self.name,
                pin=pin.to_json(),
                partner=node not in nodes_with_trees,
                incarnation=pending.incarnation,
            )
            for node, pin in pins.items()
        }
        for question in questions.values() if awaits_upload else ():
            question["upload_to"] = self.store
        self._ask(questions)

    def _ask(self, questions: Mapping[str, CacheQuestion]) -> None:
        if self.left_out is None:
            answers_of(ask_caches(self.cluster, questions, deadlines.PAGES))
            return
        remaining_questions = {
            node: question for node, question in questions.items() if node not in self.left_out
        }
        for node, answer in ask_caches(self.cluster, remaining_questions, deadlines.PAGES).items():
            if isinstance(answer, CwError):
                self.left_out[node] = " ".join([answer.message, *answer.evidence])


@dataclass(slots=True)
class PinnedSnapshot:
    """A snapshot that is pinned, and so protected from eviction, in the cache of at least one node."""

    pin: CachePin
    """The pin of one of the nodes. A pin that contains the commit object is preferred."""
    entry: str
    """The name of this snapshot's entry in the nodes' caches."""
    nodes: list[str] = field(default_factory=list)
    """The nodes that have pinned it."""
    flags: set[str] = field(default_factory=set)
    """The flags, such as `durable` or `superseded`, that any of these nodes has set on the entry."""
    busy: bool = False
    """True while the take that makes this snapshot still runs."""
    shares: dict[int, HeldShare] = field(default_factory=dict)
    """By the number of their tree. Empty if it is pinned by index."""

    @property
    def lost_trees(self) -> list[int]:
        """The trees whose share no node has in full. Always empty if the snapshot is pinned by index."""
        complete = {tree for tree, share in self.shares.items() if share.complete}
        return [tree for tree in range(self.pin.trees) if tree not in complete]


class CacheInventory:
    """What some nodes have cached of a job, or with `job=None` of all jobs. The constructor asks them.

    :param limit: the timeout. An agent that is up but misses it is asked once more.
    """

    def __init__(self, cluster: Cluster, nodes: Iterable[str], job: str | None, limit: timedelta) -> None:
        self._job = job or ""
        self.limits: dict[str, int] = {}
        """The size of each node's cache in bytes. Nodes without a cache are left out."""
        self.errors: dict[str, CwError] = {}
        self.pinned: dict[str, PinnedSnapshot] = {}
        """The snapshots that at least one node has pinned, by the name of their entry."""
        self.unpinned: set[str] = set()
        """The entries for which no node has a readable pin."""
        self.damaged: set[str] = set()
        """Those of the `unpinned` entries that have an unreadable pin on some node."""
        self.having: dict[tuple[str, int], list[str]] = {}
        """The nodes whose caches hold each pack, index or manifest of the snapshots that are pinned by index.
        The key is the object's name and its size in bytes.
        """
        self.peers: dict[str, tuple[str, int, str]] = {}
        """The host, port and access key of each node's cache server."""
        self.keeping_saves: set[str] = set()
        """The nodes whose caches can keep a save until they have uploaded it."""
        question = CacheLook(step="look", job=job)
        questions = {node: question for node in nodes if node in cluster.nodes}
        answers = ask_caches(cluster, questions, limit)
        # Ask slow agents again. A node whose cache we overlook would restore from the repository, and all
        # other nodes would wait minutes for it.
        slow = slow_nodes(cluster, answers)
        if slow:
            answers |= ask_caches(cluster, dict.fromkeys(slow, question), CALL_TIMEOUT)
        for node, answer in answers.items():
            if isinstance(answer, CwError):
                self.errors[node] = answer
            elif answer:  # a node without a cache sends an empty answer
                host = cluster.host(node)
                self.limits[node] = answer["limit"]
                self.peers[node] = (host, answer["port"], answer["key"])
                if answer["keeps_saves"]:
                    self.keeping_saves.add(node)
                for entry in answer["shelves"]:
                    self._add(node, entry)
        self.unpinned -= self.pinned.keys()
        self.damaged -= self.pinned.keys()

    def _add(self, node: str, entry: CacheEntryJson) -> None:
        """Merge what one node reports about one entry into the inventory."""
        for name_and_size in entry["objects"].items():
            if node not in self.having.setdefault(name_and_size, []):
                self.having[name_and_size].append(node)
        pin = CachePin.from_json(entry["pin"])
        if pin:
            snapshot = self.pinned.setdefault(entry["name"], PinnedSnapshot(pin, entry["name"]))
            snapshot.nodes.append(node)
            snapshot.flags.update(entry["flags"])
            snapshot.busy |= entry["busy"]
            if pin.has_commit:
                snapshot.pin = pin
            for tree, objects in pin.shares.items():
                share = snapshot.shares.setdefault(int(tree), HeldShare(objects))
                share.nodes.append(node)
                share.complete |= tree in entry["complete"]
        else:
            self.unpinned.add(entry["name"])
            has_unreadable_pin = entry["pin"] is not None
            if has_unreadable_pin:
                self.damaged.add(entry["name"])

    def is_complete(self, snapshot: PinnedSnapshot) -> bool:
        """Return whether the answering nodes' caches have all of a snapshot."""
        # `lost_trees` checks a pin by shares, and `missing` a pin by index. Each is empty for the other
        # format.
        return snapshot.pin.has_commit and not snapshot.lost_trees and not self.missing(snapshot.pin)

    def missing(self, pin: CachePin) -> list[str]:
        """Return the objects of a pin by index that are in none of the answering nodes' caches."""
        return [name for name, size in pin.objects.items() if (name, size) not in self.having]

    def locations(self, objects: Mapping[str, int]) -> CacheLocations:
        """Return which nodes cache each of the given repository objects, such as packs, and how to reach
        those nodes' caches.

        :param objects: the size in bytes of each object, by its name.
        """
        size_and_nodes = {name: (size, self.having.get((name, size), [])) for name, size in objects.items()}
        peers = {node: self.peers[node] for _, nodes in size_and_nodes.values() for node in nodes}
        return CacheLocations(self._job, peers, size_and_nodes)
