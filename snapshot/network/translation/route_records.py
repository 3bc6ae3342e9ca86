"""What each tree on this node has in its translation tables (docs/internals/routes.md).

A socket's local address is always real. Its remote address is the one it has *seen*; after a move the one on
the *wire* differs. Addresses are text, IPv4 ones never inside IPv6.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, NamedTuple

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.net import nft

RECORDS_FOLDER = Path("/run/cw-snapshot-routes")
"""One folder for each tree: NETWORK-INIT-STARTTIME. Like the tables, it does not outlive a boot."""


class Flow(NamedTuple):
    """A connection as one end sees it; `kind` is tcp or udp."""

    kind: str
    local: str
    local_port: int
    remote: str
    remote_port: int

    def to(self, remote: str) -> Flow:
        """The same with another remote address."""
        return self._replace(remote=remote)


class Redirect(NamedTuple):
    """A port that the job knows at `address` and that is now at `to`."""

    kind: str
    address: str
    port: int
    to: str


@dataclass(frozen=True, slots=True)
class RouteRecord:
    """Everything from which a tree's tables are made."""

    flows: tuple[tuple[Flow, str], ...] = ()
    """Connections as seen, and their remote address on the wire."""
    aliases: tuple[Redirect, ...] = ()
    """UDP ports, translated in both directions without state."""
    redirects: tuple[Redirect, ...] = ()
    """For new connections, by destination NAT."""
    retired: tuple[str, ...] = ()
    """Addresses that are no longer redirected, though connections that were may live on."""
    here: tuple[str, ...] = ()
    """This node's addresses."""
    fenced: tuple[tuple[Flow, str, str], ...] = ()
    """Connections as seen, with their real address before and after a move that is not yet decided."""

    @property
    def empty(self) -> bool:
        """Whether no table is needed."""
        return not (self.flows or self.aliases or self.redirects or self.retired or self.fenced)

    def to_json(self) -> dict[str, Any]:
        return {"version": 1, **{part.name: getattr(self, part.name) for part in fields(self)}}

    @classmethod
    def from_json(cls, told: dict[str, Any]) -> RouteRecord:
        return cls(
            tuple((Flow(*flow), wire) for flow, wire in told["flows"]),
            tuple(Redirect(*each) for each in told["aliases"]),
            tuple(Redirect(*each) for each in told["redirects"]),
            tuple(told["retired"]),
            tuple(told["here"]),
            tuple((Flow(*flow), old, new) for flow, old, new in told["fenced"]),
        )


def folder_of(init: int) -> Path | None:
    """The folder for the tree below a cw-init; None if that has exited."""
    with suppress(procfs.ProcessGoneError):
        if (stat := procfs.read_stat(init)).state not in "ZX":
            return RECORDS_FOLDER / f"{nft.network_namespace()}-{init}-{stat.starttime}"
    return None


def init_of(folder: Path) -> int:
    """The pid of its tree's cw-init."""
    return int(folder.name.split("-")[1])


def tree_is_alive(folder: Path) -> bool:
    """Whether its tree does."""
    return folder_of(init_of(folder)) == folder


def folders() -> list[Path]:
    """Those of our network namespace."""
    return sorted(RECORDS_FOLDER.glob(f"{nft.network_namespace()}-*"))


def read(folder: Path) -> RouteRecord:
    """A tree's record; empty if it has none."""
    try:
        return RouteRecord.from_json(json.loads((folder / "record").read_bytes()))
    except FileNotFoundError:
        return RouteRecord()


def write(folder: Path, record: RouteRecord) -> None:
    """Replace a tree's record atomically."""
    (folder / "record.new").write_text(json.dumps(record.to_json()))
    (folder / "record.new").replace(folder / "record")


def of_process(pid: int) -> RouteRecord:
    """The record of the tree that a process belongs to."""
    with suppress(procfs.ProcessGoneError):
        for folder in folders():
            if init_of(folder) in (pid, *procfs.ancestors(pid)) and tree_is_alive(folder):
                return read(folder)
    return RouteRecord()
