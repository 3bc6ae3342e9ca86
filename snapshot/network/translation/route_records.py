"""Stores what each tree on this node has in its address translation tables (docs/internals/routes.md).

A socket's local address is always real. Its remote address is the one that the socket sees; after the peer
has migrated, the real one in the packets differs. Addresses are text, IPv4 ones never inside IPv6.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, NamedTuple, NotRequired, TypedDict

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.net import nft

RECORDS_FOLDER = Path("/run/cw-snapshot-routes")
"""The folder of the address translation records. Each tree has a sub-folder, named by its network namespace's
inode and its cw-init's pid and start time. Like nftables tables, it does not outlive a reboot.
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
    """A port that has migrated: the job still uses the old `address` for it, and its packets are sent to the
    address `to`.
    """

    kind: str
    address: str
    port: int
    to: str


@dataclass(frozen=True, slots=True)
class RouteRecord:
    """Everything from which a tree's address translation tables are generated."""

    flows: tuple[tuple[Flow, str], ...] = ()
    """The translated connections: each as its socket sees it, and its real remote address."""
    aliases: tuple[Redirect, ...] = ()
    """The UDP ports that have migrated. Their old and new addresses are translated in both directions,
    without connection tracking.
    """
    redirects: tuple[Redirect, ...] = ()
    """The ports to which new connections are redirected, by destination NAT."""
    retired: tuple[str, ...] = ()
    """Old addresses of the job to which new connections are no longer redirected. Connections that were
    redirected earlier may still be open.
    """
    here: tuple[str, ...] = ()
    """This node's addresses."""
    fenced: tuple[tuple[Flow, str, str], ...] = ()
    """The connections whose packets are dropped during an undecided migration: each as its socket sees it,
    with its real remote address before and after.
    """

    @property
    def empty(self) -> bool:
        """Whether the tree has nothing to translate or block, and so needs no nftables table."""
        return not (self.flows or self.aliases or self.redirects or self.retired or self.fenced)

    def to_json(self) -> dict[str, Any]:
        return {"version": 1, **{part.name: getattr(self, part.name) for part in fields(self)}}

    @classmethod
    def from_json(cls, document: dict[str, Any]) -> RouteRecord:
        return cls(
            tuple((Flow(*flow), wire) for flow, wire in document["flows"]),
            tuple(Redirect(*each) for each in document["aliases"]),
            tuple(Redirect(*each) for each in document["redirects"]),
            tuple(document["retired"]),
            tuple(document["here"]),
            tuple((Flow(*flow), old, new) for flow, old, new in document["fenced"]),
        )


class RouteChanges(TypedDict):
    """How one tree's address translation must change in a migration; the coordinator sends it to the tree's
    node.
    """

    moves: dict[str, str]
    """The target node's address for each address of a node that a tree leaves."""
    here: list[str]
    """The addresses of the tree's node after the migration."""
    connections: list[list[Any]]
    """For a tree that stays on its node: its TCP connections to migrating trees, each as a list of protocol,
    addresses and ports (a `Flow`).
    """
    own: list[list[Any]]
    """Of a migrating tree: its connections, with their new addresses."""
    outside: NotRequired[list[list[int]]]
    """The local and remote port of each connection that leads out of the job, and is to be reset."""
    aliases: list[list[Any]]
    """All migrated UDP ports of the job after this migration, each with its old and new address. `redirects`
    has the same for the ports to which new connections are redirected.
    """
    redirects: list[list[Any]]
    retired: list[str]
    """Former addresses of the job that now belong to one of the migration's target nodes, and must no longer
    be redirected.
    """
    former: dict[str, str] | None
    """For a job that was restored earlier: where each address that it had before that restore leads after
    this migration. None leaves that redirection as it is.
    """


def folder_of(init: int) -> Path | None:
    """Return the folder that records the address translations of the tree below the cw-init with this pid;
    None if that process has exited.
    """
    with suppress(procfs.ProcessGoneError):
        if (stat := procfs.read_stat(init)).state not in "ZX":
            return RECORDS_FOLDER / f"{nft.network_namespace()}-{init}-{stat.starttime}"
    return None


def init_of(folder: Path) -> int:
    """Return the pid of the cw-init of the tree whose address translations a folder records."""
    return int(folder.name.split("-")[1])


def tree_is_alive(folder: Path) -> bool:
    """Return whether the tree whose address translations a folder records is still running."""
    return folder_of(init_of(folder)) == folder


def folders() -> list[Path]:
    """Return the folders that record the address translations of the trees in our network namespace."""
    return sorted(RECORDS_FOLDER.glob(f"{nft.network_namespace()}-*"))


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
    with suppress(procfs.ProcessGoneError):
        for folder in folders():
            if init_of(folder) in (pid, *procfs.ancestors(pid)) and tree_is_alive(folder):
                return read(folder)
    return RouteRecord()
