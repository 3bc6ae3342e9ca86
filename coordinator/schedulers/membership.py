"""Which nodes a cluster has, which of them may be spares, and which are drained.

Addresses always come from the cluster file, since nodes must stay reachable while the cluster's store is
away. A shared store adds what all machines must agree on: `members.json` lists the nodes and spares, and
`nodes/NAME.json` exists while a node is drained (docs/internals/cluster-store.md).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from typing import TypedDict
from urllib.parse import quote

from cw_snapshot._system.json_types import fits
from cw_snapshot.coordinator.config.cluster_file import ClusterFile, ClusterFileError, EtcdConfig
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.trusted_paths import warn_once
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.jobs.local import now_text
from cw_snapshot.coordinator.records.operation_records import host
from cw_snapshot.coordinator.records.store.interface import (
    DOCUMENT_SUFFIXES,
    ClusterStore,
    StoreConflictError,
)
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.coordinator.schedulers.node_state_files import NodeStateFiles
from cw_snapshot.coordinator.schedulers.scheduler import NodeState
from cw_snapshot.errors import CwError

MEMBERS_KEY = "members.json"
_LISTED_DIFFERENCES = 10
_MAX_HOLDS_READ = 64
"""For how many spares a listing asks who holds them. Each costs a call to the store."""


class _DrainJson(TypedDict):
    """A drained node's document in the cluster store."""

    drained: str
    """The reason."""
    host: str
    at: str


def spare_key(node: str) -> str:
    """Return the key of the hold that a recovery or migration has on a spare."""
    return f"spares/{_key_part(node)}"


def _drain_key(node: str) -> str:
    return f"nodes/{_key_part(node)}.json"


def _key_part(node: str) -> str:
    """Escape a node's name, so that in a key it looks like neither a hidden file nor a document."""
    name = quote(node, safe="")
    return name.replace(".", "%2E") if name.startswith(".") or name.endswith(DOCUMENT_SUFFIXES) else name


@dataclass(frozen=True, slots=True)
class MemberList:
    """The nodes and spares of a cluster, as a shared store keeps them."""

    nodes: Mapping[str, str]
    """Name of each node, and HOST:PORT of its agent."""
    spares: Sequence[str] | None
    """None if any idle node may be one."""
    host: str = ""
    """The machine that has published the list."""
    at: str = ""

    def changes_to(self, other: MemberList) -> list[str]:
        """Describe how `other` differs from this list."""
        changes = [f"adds {node}" for node in other.nodes if node not in self.nodes]
        changes += [f"lacks {node}" for node in self.nodes if node not in other.nodes]
        changes += [
            f"has {node} at {address}, not {self.nodes[node]}"
            for node, address in other.nodes.items()
            if self.nodes.get(node, address) != address
        ]
        old = _spares_text(self.spares)
        new = _spares_text(other.spares)
        if old != new:
            changes.append(f"has the spares {new}, not {old}")
        return changes


def _spares_text(spares: Sequence[str] | None) -> str:
    if spares is None:
        return "(any idle node)"
    return nodes_text(sorted(spares)) or "(none)"


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node, as `cluster nodes` and the status page show it."""

    node: str
    address: str
    spare: bool
    """Whether it may be chosen as a spare when it is idle and in service."""
    off: bool
    drained: bool
    reason: str
    held_by: str | None = None
    """The command that is about to put a job on this spare. Read only for a short list of spares."""


@dataclass(frozen=True, slots=True)
class NodeListing:
    """The nodes of the cluster file with their states."""

    nodes: list[NodeStatus]
    any_spare: bool
    """Whether no spares are listed, so that any idle node may be one."""
    problems: list[str]
    """What could not be read, and how the cluster file differs from the store; each with its fix."""


@dataclass(frozen=True)
class Membership:
    """The nodes, spares and node states of a cluster. Without a shared store, only files are read."""

    settings: Settings
    file: ClusterFile | None
    marks: NodeStateFiles
    """This machine's files of node states. They alone say that a node is off."""

    @classmethod
    def of(cls, settings: Settings) -> Membership:
        """Read the cluster file. The store is not yet asked.

        :raises ClusterFileError: the cluster file, or its `node_states`, can't be used.
        """
        file = ClusterFile.load(settings.cluster) if settings.cluster else None
        if file and file.node_states_invalid:
            raise ClusterFileError(path=file.path, why="node_states must be the path of a folder")
        folder = (file.node_states if file else None) or settings.state_dir / "node-states"
        return cls(settings, file, NodeStateFiles(folder))

    @cached_property
    def store(self) -> ClusterStore:
        return open_store(self.settings)

    @property
    def shared(self) -> bool:
        return self.file is not None and self.file.store is not None

    # -- drains -------------------------------------------------------------------------

    def states(self, nodes: Iterable[str]) -> dict[str, NodeState]:
        """Return the state of each node, from its files and the store.

        :raises NodeStatesError, ClusterStoreUnreachableError: one of them can't be read.
        """
        drains = self._shared_drains()
        return {node: _with_drain(self.marks.state(node), drains.get(_drain_key(node))) for node in nodes}

    def _shared_drains(self) -> dict[str, str]:
        documents = self.store.list("nodes") if self.shared else {}
        return {
            key: str(stored.document.get("drained") or "no reason given") for key, stored in documents.items()
        }

    def drain(self, node: str, reason: str) -> None:
        """Mark a node as drained, for all machines if there is a shared store. An earlier reason stays."""
        if self.shared:
            drained: _DrainJson = {"drained": reason, "host": host(), "at": now_text()}
            self.store.update(_drain_key(node), lambda old: old or dict(drained))
        else:
            self.marks.drain(node, reason)

    def resume(self, node: str) -> list[str]:
        """Put a node back in service, and return the marks that were removed for that."""
        removed = []
        if self.shared:
            key = _drain_key(node)
            if self.store.get(key):
                self.store.update(key, lambda _: None)
                removed.append(f"its drain in {self.store.name}")
        return removed + [str(path) for path in self.marks.clear(node)]

    # -- nodes and spares ---------------------------------------------------------------

    @property
    def own(self) -> MemberList:
        """The nodes and spares of this machine's cluster file."""
        nodes = self.file.nodes if self.file else {}
        spares = self.file.spares if self.file else None
        return MemberList(dict(nodes), None if spares is None else list(spares), host(), now_text())

    def published(self) -> MemberList | None:
        """Return the nodes and spares that the shared store has, or None if it has none.

        :raises StateDamagedError: they are not such a list.
        """
        stored = self.store.get(MEMBERS_KEY) if self.shared else None
        if stored is None:
            return None
        document = stored.document
        spares = document.get("spares")
        if not fits(document.get("nodes"), dict[str, object]) or not fits(spares, list[str] | None):
            why = "it is not a list of nodes; `cw-snapshot cluster publish` replaces it"
            raise StateDamagedError(path=MEMBERS_KEY, why=why, version=stored.version)
        return MemberList(document["nodes"], spares, str(document.get("host")), str(document.get("at")))

    def publish(self) -> None:
        """Replace the shared store's nodes and spares by those of this machine's cluster file."""
        try:
            stored = self.store.get(MEMBERS_KEY)
            version = stored.version if stored else None
        except StateDamagedError as error:
            version = error.fields.get("version")
        self.store.put(MEMBERS_KEY, asdict(self.own), version)

    def pool(self) -> Sequence[str] | None:
        """Return the only nodes that may be chosen as spares, or None for any. If this machine's cluster file
        differs from the shared store, the store counts, and a warning is logged.
        """
        published = self.published()
        for difference in self._difference_warnings(published):
            warn_once(difference)
        return self._pool_given(published)

    def _pool_given(self, published: MemberList | None) -> Sequence[str] | None:
        own = self.own
        if published is None:
            return own.spares
        if published.nodes == own.nodes:
            return published.spares
        # The two lists differ, so use only the nodes that have the same address in both.
        offered = published.nodes if published.spares is None else published.spares
        return [
            node for node in offered if node in own.nodes and own.nodes[node] == published.nodes.get(node)
        ]

    def _difference_warnings(self, published: MemberList | None) -> Iterator[str]:
        """Yield one warning if this machine's cluster file differs from the published list."""
        if not published:
            return
        changes = published.changes_to(self.own)
        if not changes:
            return
        listed = changes[:_LISTED_DIFFERENCES]
        if len(changes) > _LISTED_DIFFERENCES:
            listed.append("…")
        yield (
            f"the cluster file {self.settings.cluster} differs from what {published.host} has published at "
            f"{published.at}: it {'; it '.join(listed)}. Spares are chosen from the published nodes. Copy "
            f"the file from {published.host}; if this machine's file is right, run `cw-snapshot "
            "cluster publish`"
        )

    def publish_first(self) -> None:
        """Publish this machine's nodes in etcd unless some are there, and otherwise warn if they differ. In
        Kubernetes the nodes follow the pods, so nothing is published unasked.
        """
        published = self.published()
        for difference in self._difference_warnings(published):
            warn_once(difference)
        uses_etcd = self.file and isinstance(self.file.store, EtcdConfig)
        if published is None and uses_etcd:
            with suppress(StoreConflictError):  # another machine has just published
                self.store.put(MEMBERS_KEY, asdict(self.own), None)

    def warn_of_drained(self, nodes: Sequence[str]) -> None:
        """Log a warning for each drained one of the nodes that a user has named for a job."""
        with suppress(CwError):  # they are used in any case
            for node, state in self.states(nodes).items():
                if state.draining:
                    fix = f"if it is repaired, run `cw-snapshot cluster resume {node}`"
                    warn_once(f"{node} is drained ({state.reason}); {fix}")

    def listing(self) -> NodeListing:
        """Return every node with its state. No agent is asked, and what can't be read becomes a problem."""
        problems: list[str] = []
        published = None
        drains = dict[str, str]()
        holders = dict[str, str | None]()
        try:
            shared_drains = self._shared_drains()
            published = self.published()
            drains = shared_drains  # only once both reads have succeeded
            spares = self._pool_given(published) or ()
            if len(spares) <= _MAX_HOLDS_READ:
                holders = {node: self.store.holder(spare_key(node)) for node in spares}
        except CwError as error:
            problems.append(f"drains and spares may be missing: {error.message} Fix: {error.fix}")
        problems += self._difference_warnings(published)

        pool = self._pool_given(published)
        nodes = []
        for node, address in self.own.nodes.items():
            try:
                marked = self.marks.state(node)
            except CwError as error:
                marked = NodeState()
                problems.append(f"{error.message} Fix: {error.fix}")
            state = _with_drain(marked, drains.get(_drain_key(node)))
            spare = pool is None or node in pool
            nodes.append(
                NodeStatus(
                    node,
                    address,
                    spare=spare,
                    off=state.off,
                    drained=state.draining,
                    reason=state.reason,
                    held_by=holders.get(node),
                )
            )
        return NodeListing(nodes, any_spare=pool is None, problems=problems)


def _with_drain(state: NodeState, reason: str | None) -> NodeState:
    return state if reason is None else replace(state, draining=True, reason=state.reason or reason)


def after_placement(settings: Settings, nodes: Sequence[str]) -> None:
    """After `run` or `restore` on named nodes: warn of drained ones, and publish the nodes if nobody has.
    Raises nothing, since the job runs.
    """
    with suppress(CwError):
        members = Membership.of(settings)
        members.publish_first()
        members.warn_of_drained(nodes)
