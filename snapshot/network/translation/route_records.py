"""Stores in files what each tree on this node has in its nftables tables for address translation
(docs/internals/routes.md).

A socket's local address is never translated. Its remote address is recorded as the socket sees it: after the
peer has migrated, that is the old address, while the packets on the wire have the new ("real") one. Addresses
are text, and an IPv4 address is never written in its IPv4-mapped IPv6 form.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, NotRequired, TypedDict, final

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.net import nft

RECORDS_FOLDER = Path("/run/cw-snapshot-routes")
"""The folder of the address translation records. Each tree has a sub-folder, named by its network namespace's
inode and the pid and start time of its :func:`top_process`. Like nftables tables, it does not outlive a
reboot.
"""


class Flow(NamedTuple):
    """A connection as one end sees it; `kind` is tcp or udp."""

    kind: str
    local: str
    local_port: int
    remote: str
    remote_port: int

    def to(self, remote: str) -> Flow:
        """Return this connection with another remote address."""
        return self._replace(remote=remote)


class Redirect(NamedTuple):
    """One TCP or UDP port of a tree that has moved to another node: the job's processes still send to `port`
    at the old `address`, and nftables sends those packets to the address `to`.

    In a job's record, port 0 stands for every other TCP port of that address; see `remembered.py`.
    """

    kind: str
    address: str
    port: int
    to: str


class _RouteRecordJson(TypedDict):
    """The file of a :class:`RouteRecord`. Each tuple is a list there."""

    version: int
    flows: Sequence[tuple[Flow, str]]
    aliases: Sequence[Redirect]
    redirects: Sequence[Redirect]
    retired: Sequence[str]
    here: Sequence[str]
    fenced: Sequence[tuple[Flow, str, str]]


@dataclass(frozen=True, slots=True)
class RouteRecord:
    """The connections and ports of one tree whose addresses must be translated because of migrations. The
    tree's nftables tables are generated from this record alone.
    """

    flows: tuple[tuple[Flow, str], ...] = ()
    """The tree's connections whose remote address nftables translates. Each is a pair: the connection as its
    socket sees it, and the address to which its packets really go.
    """
    aliases: tuple[Redirect, ...] = ()
    """The job's UDP ports that have moved to another node, each with its old and new address. Datagrams to
    the old address go to the new one, and those from the new one seem to come from the old; this does not use
    conntrack.
    """
    redirects: tuple[Redirect, ...] = ()
    """The job's ports that have moved to another node, each with its old and new address. Destination NAT
    sends new connections for the old address to the new one.
    """
    retired: tuple[str, ...] = ()
    """Old addresses of the job to which new connections are no longer redirected. Connections that were
    redirected earlier may still be open.
    """
    here: tuple[str, ...] = ()
    """The IP addresses of the node that the tree runs on. Routing drops an incoming packet from one of them,
    so a source address is translated to one of them only after routing.
    """
    fenced: tuple[tuple[Flow, str, str], ...] = ()
    """The tree's connections whose incoming packets are dropped while their peer is migrating. Each is a
    triple: the connection as its socket sees it, and the peer's address before and after the migration.
    """

    @property
    def empty(self) -> bool:
        """Whether the tree has nothing to translate or block, and so needs no nftables table."""
        return not any((self.flows, self.aliases, self.redirects, self.retired, self.fenced))

    def to_json(self) -> _RouteRecordJson:
        return {
            "version": 1,
            "flows": self.flows,
            "aliases": self.aliases,
            "redirects": self.redirects,
            "retired": self.retired,
            "here": self.here,
            "fenced": self.fenced,
        }

    @classmethod
    def from_json(cls, document: _RouteRecordJson) -> RouteRecord:
        return cls(
            tuple((Flow(*flow), wire) for flow, wire in document["flows"]),
            tuple(Redirect(*alias) for alias in document["aliases"]),
            tuple(Redirect(*redirect) for redirect in document["redirects"]),
            tuple(document["retired"]),
            tuple(document["here"]),
            tuple((Flow(*flow), old, new) for flow, old, new in document["fenced"]),
        )


@final
class RouteChanges(TypedDict):
    """How one tree's address translation must change in a migration; the coordinator sends it to the tree's
    node.
    """

    moves: dict[str, str]
    """Maps each IP address of a node that a migrating tree leaves to the corresponding address of its target
    node.
    """
    here: list[str]
    """The addresses of the tree's node after the migration."""
    connections: list[list[Any]]
    """For a tree that stays on its node: its TCP connections to migrating trees, each as a list of protocol,
    addresses and ports (a `Flow`).
    """
    own: list[list[Any]]
    """If the tree that these changes are for is itself migrating: its connections with the addresses that
    they have on the target node, each as a list of protocol, addresses and ports (a `Flow`).
    """
    outside: NotRequired[list[list[int]]]
    """The local and remote port of each connection that leads out of the job, and is to be reset."""
    aliases: list[list[Any]]
    """All UDP ports of the job that will have moved to another node after this migration, each as a list of
    protocol, old address, port and new address. The field `redirects` lists in that form the moved ports to
    which NAT redirects new connections.
    """
    redirects: list[list[Any]]
    retired: list[str]
    """Former addresses of the job that now belong to one of the migration's target nodes, and must no longer
    be redirected.
    """
    former: dict[str, str] | None
    """For a job that was restored on other nodes earlier: maps each address that it had before that restore
    to the address to which nftables must redirect it after this migration. None leaves the present
    redirection as it is.
    """
    former_changes: NotRequired[dict[str, str | None]]
    """In place of `former`, for a node that has the table from before the migration (`former_changes.py`)."""
    first: NotRequired[dict[str, str]]
    """The job's first addresses (`first_addresses.py`). A tree that stays gets only those that change."""


def top_process(root: int) -> int:
    """Return the pid of the process with which a tree's translations end: its cw-init, or else its root.

    A tree that a cw-standby has started has no cw-init. The standby won't do, because it may outlive the tree
    and take in another.

    :raises ProcessGoneError: the root has exited.
    """
    parent = procfs.read_stat(procfs.read_stat(root).ppid)
    return parent.pid if parent.comm == "cw-init" else root


def folder_of(top: int) -> Path | None:
    """Return the folder that records the address translations of the tree with this :func:`top_process`; None
    if that process has exited.
    """
    with suppress(procfs.ProcessGoneError):
        stat = procfs.read_stat(top)
        if stat.state not in "ZX":
            return RECORDS_FOLDER / f"{procfs.namespace(top, 'net')}-{top}-{stat.starttime}"
    return None


def network_of(folder: Path) -> int:
    """Return the inode of the network namespace that has the tables which a folder records."""
    return int(folder.name.split("-")[0])


def top_of(folder: Path) -> int:
    """Return the :func:`top_process` of the tree whose address translations a folder records."""
    return int(folder.name.split("-")[1])


def tree_is_alive(folder: Path) -> bool:
    """Return whether the tree whose address translations a folder records is still running."""
    return folder_of(top_of(folder)) == folder


def folders(network: int = 0) -> list[Path]:
    """Return the folders that record the address translations of the trees in the network namespace with this
    inode, by default ours.
    """
    return sorted(RECORDS_FOLDER.glob(f"{network or nft.network_namespace()}-*"))


def read(folder: Path) -> RouteRecord:
    """Read the record of a tree's address translations from its folder; the record is empty if
    there is none.
    """
    try:
        return RouteRecord.from_json(json.loads((folder / "record").read_bytes()))
    except FileNotFoundError:
        return RouteRecord()


def write(folder: Path, record: RouteRecord) -> None:
    """Replace the record of a tree's address translations atomically."""
    (folder / "record.new").write_text(json.dumps(record.to_json()))
    (folder / "record.new").replace(folder / "record")


def of_process(pid: int) -> RouteRecord:
    """Return the record of address translations for the tree that a process belongs to; it is empty if there
    is none.
    """
    with suppress(procfs.ProcessGoneError, PermissionError):
        for folder in folders(procfs.namespace(pid, "net")):
            if top_of(folder) in (pid, *procfs.ancestors(pid)) and tree_is_alive(folder):
                return read(folder)
    return RouteRecord()
