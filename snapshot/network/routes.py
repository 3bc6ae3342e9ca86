"""Keeps a tree's connections working when their other ends migrate (docs/internals/routes.md).

An open socket keeps its peer's old address, and nftables translates it. So a connection has two forms: a
`flow` has the addresses that the socket sees, and a `wire` has those in the packets on the network.

A migration calls these methods of :class:`TreeRoutes`:

1. `read_former` and `prepare` do the slow work before the pause.
2. `fence` drops the incoming packets of the connections whose peer is migrating.
3. `switch` replaces the fence with the translation. After an abort, `cancel` removes the fence instead.
4. `complete` cleans up after the pause.

`switch` also leads new traffic to the new nodes. A *redirect* is NAT for new connections to one moved port,
and an *alias* translates a moved UDP port in both directions. *Former* addresses are those that the job had
before a restore. They are redirected as a whole, for the job alone (translation/remembered.py).

A tree's rules are generated from its *record*, a file in its own *folder* in /run. Its *holder* is cw-routes,
the process that owns its nftables table. translation/route_records.py explains each field of the record and
of `routes`. The functions from :func:`abandoned` on repair and remove tables between migrations.
"""

from __future__ import annotations

import fcntl
import logging
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.net import conntrack, nft
from cw_snapshot.snapshot.network import netns, route_tables, stale_flows
from cw_snapshot.snapshot.network.translation import (
    old_addresses,
    real_addresses,
    reserved_ports,
    route_records,
    route_rules,
)
from cw_snapshot.snapshot.network.translation.remembered import (
    TreeAddresses,
    UnavailableError,
    entries_for,
    limits_note,
    peer_entries,
    usable_targets,
)
from cw_snapshot.snapshot.network.translation.route_holder import RouteHolder
from cw_snapshot.snapshot.network.translation.route_records import Flow, Redirect, RouteChanges, RouteRecord
from cw_snapshot.snapshot.runtimes.lookup import has_private_network

_log = logging.getLogger(__name__)


class RoutesFailedError(CwError):
    """The nftables table that redirects connections to migrated ranks could not be changed: {why}

    Fix: load the kernel modules nft_nat, nft_ct and nf_conntrack, and make sure that /run is writable.
    """

    code = "routes-failed"
    exit_code = ExitCode.ABORTED


class TreeRoutes:
    """Updates, during a migration, the nftables rules that send one tree's packets to its peers' new
    addresses. The rules are in the tree's network namespace. Any process of the node may call any method,
    repeatedly.

    The methods' argument `routes` holds the changes to those rules that the coordinator has computed. Every
    method may raise :class:`RoutesFailedError`, and does nothing once the tree has ended.

    :param top: pid of the tree's cw-init, or of its root if it has none (:func:`route_records.top_process`).
    """

    def __init__(self, job: str, tree: int, top: int) -> None:
        self.job = job
        self.tree = tree
        self._top = top
        self._ended_redirects: set[tuple[str, int]] = set()
        """The (address, TCP port) pairs to which new connections were redirected by NAT before this
        migration, and no longer are. :meth:`complete` deletes their conntrack entries.
        """
        self._bpf_addresses: TreeAddresses | None = None
        """The tree's part of the BPF table that replaces old addresses in its `bind` and `connect` calls."""
        self._former: dict[str, str] = {}
        self.notes: list[str] = []
        """What the tree lacks after :meth:`switch` and :meth:`complete`, for the migration's report."""

    def read_former(self) -> Mapping[str, str]:
        """Return the job's former addresses that nftables lists here. After this, :meth:`switch` writes
        only those that change. It is slow, so call it before the pause.
        """
        with self._entered() as folder:
            if folder:
                self._former = old_addresses.read_map(old_addresses.table_name(self.job))
        return self._former

    def prepare(self) -> None:
        """Start cw-routes, the process that owns the tree's nftables table, and test that this kernel can
        translate addresses. Both are slow, so call it before the pause.
        """
        with self._entered() as folder:
            nft.load_library()
            remove_ended()
            if folder:
                with _locked(folder):
                    RouteHolder(folder).start()
                    nft.apply(route_rules.probe_rules(f"{RouteHolder(folder).table}-trial"))
                with suppress(UnavailableError):  # switch() tries again, and reports the failure
                    self._bpf_addresses = TreeAddresses(self._top)

    @contextmanager
    def _entered(self) -> Iterator[Path | None]:
        """Enter the tree's network namespace, and yield the folder of its record. Yield None, and stay where
        we are, if it has ended.
        """
        folder = route_records.folder_of(self._top)
        if not folder:
            yield None
            return
        with netns.network_numbered(route_records.network_of(folder), [self._top]) as entered:
            yield folder if entered else None

    def fence(self, routes: RouteChanges) -> None:
        """Drop the incoming packets of this tree's connections to trees that are migrating, until
        :meth:`switch` or :meth:`cancel`. Otherwise a connection could be reset: the peer may send from its
        new node before we translate that node's address, or its old node may answer when the peer's socket is
        gone.

        :raises UntraceableConnectionError: a connection passes through NAT that we can't follow.
        """
        with self._entered() as folder:
            if not (folder and routes["connections"]):
                return
            with _locked(folder):
                record = route_records.read(folder)
                flows_by_wire = {flow.to(wire_address): flow for flow, wire_address in record.flows}
                wires = [Flow(*fields) for fields in routes["connections"]]
                fenced = []
                for wire in wires:
                    flow = flows_by_wire.get(wire) or _as_socket_sees(wire)
                    new_address = routes["moves"][wire.remote]
                    fenced.append((flow, wire.remote, new_address))
                route_tables.store(folder, replace(record, fenced=tuple(fenced)))
                stale_flows.destroy_closed_twins(wire.to(routes["moves"][wire.remote]) for wire in wires)

    def switch(self, routes: RouteChanges) -> None:
        """Send this tree's packets for migrated trees to their new nodes from now on. This applies to new
        connections, and to the open ones, whose packets :meth:`fence` has been dropping.

        The kernel of a paused tree still sends. So between any two steps, each open connection's packets must
        go to its peer's old node or new node, and never to a third address, which would answer with a reset.
        """
        # This compares the tree's network with ours, so it comes before we enter that.
        may_use_nat = bool(routes["former"]) and not self._bpf_addresses and has_private_network(self._top)
        with self._entered() as folder:
            if folder:
                self._switch(folder, routes, may_use_nat=may_use_nat)

    def _switch(self, folder: Path, routes: RouteChanges, *, may_use_nat: bool) -> None:
        with _locked(folder):
            before = route_records.read(folder)
            # Two kinds of connections need no translation now: a migrated tree's own, and those whose peer is
            # back at the address that the socket sees. Conntrack tracks them again, and their first packet
            # would clash with a stale NAT entry. So those entries are deleted before the fence goes.
            untranslated, translated = _fenced_wires(before)
            stale_flows.forget([*map(Flow._make, routes["own"]), *untranslated])

            # The record gets only those of the coordinator's redirects that are usable, and for one port.
            targets = _targets(routes)
            usable_redirects = [list(redirect) for redirect in old_addresses.single_ports(targets)]
            after = switched(before, routes | {"redirects": usable_redirects})
            route_tables.store(folder, after)
            self._reserve_ports(folder, after)
            # The other fenced connections lose their conntrack entries only now. Until the translation was
            # installed, only its entry kept a redirected connection from sending to the old address.
            stale_flows.forget(translated)
            # Without redirects the table may go, and connection tracking with it. See `complete`.
            if not after.redirects:
                self._ended_redirects |= {
                    (redirect.address, redirect.port)
                    for redirect in before.redirects
                    if redirect.kind == "tcp"
                }

            has_bpf_table = self._update_bpf_table(targets, routes)
            if routes["former"] is not None:
                table = old_addresses.table_name(self.job)
                old_addresses.update(
                    table, self._former, routes["former"], nat=may_use_nat and not has_bpf_table
                )

            stale_flows.forget_pending_connects(before, routes)

    def _reserve_ports(self, folder: Path, record: RouteRecord) -> None:
        try:
            table = RouteHolder(folder).table
            reserved_ports.reserve(table, (*record.redirects, *record.aliases), record.here)
        except reserved_ports.NotReservedError as error:
            self._note(str(error))

    def _note(self, note: str) -> None:
        """Keep a note for the report. It is logged too, since an agent that switches has no report."""
        self.notes.append(note)
        _log.warning("warning: job %s: %s", self.job, note)

    def _update_bpf_table(self, targets: Mapping[str, str], routes: RouteChanges) -> bool:
        """Make the tree's `bind` and `connect` calls for earlier addresses use the present ones, and show it
        its peers at their first addresses. Return whether this node can do that.
        """
        entries = entries_for(targets, routes["moves"], set(routes["here"]), nat_has_ports=True)
        entries |= peer_entries(routes.get("first", {}))
        try:
            self._bpf_addresses = self._bpf_addresses or TreeAddresses(self._top)
            self._bpf_addresses.update(entries, in_migration=True)
        except UnavailableError as error:
            self._note(limits_note(error))
            return False
        return True

    def complete(self) -> None:
        """After a migration's pause, delete the conntrack entries that could break a later connection.

        An entry whose NAT leads to a node that the listener has left: if conntrack has missed the end of that
        connection, a new connection from the same port follows the entry, and is refused.

        An entry for a TCP port that NAT no longer redirects: once our nftables table is gone, connection
        tracking may be off, so a new connection with the same ports would not replace the entry. The next
        migration turns tracking on again, and NAT would resolve the clash by changing that live connection's
        port.
        """
        try:
            with self._entered() as folder:
                if folder:
                    self._forget_stale_entries(route_records.read(folder))
        except (conntrack.ConntrackError, OSError) as error:
            # Only a rare connection is at risk, and the migration has succeeded.
            self._note(
                f"conntrack's old entries could not be deleted, so a new connection may be refused: {error}"
            )

    def _forget_stale_entries(self, record: RouteRecord) -> None:
        conntrack.forget(conntrack.tracked_at(socket.IPPROTO_TCP, self._ended_redirects))
        if record.redirects:
            conntrack.forget_by_replies(
                stale_flows.misleading_replies(conntrack.flows(socket.IPPROTO_TCP), record)
            )

    def cancel(self) -> None:
        """After an aborted migration, stop dropping packets on the tree's connections, and undo
        :meth:`prepare`.
        """
        with self._entered() as folder:
            if not folder:
                remove_ended()
            elif folder.exists():
                with _locked(folder):
                    route_tables.store(folder, replace(route_records.read(folder), fenced=()))


def _fenced_wires(record: RouteRecord) -> tuple[list[Flow], list[Flow]]:
    """Return the wires that the fenced connections have had so far, in two lists: those of the connections
    that need no translation after the migration, and the others.
    """
    untranslated = []
    translated = []
    for flow, wire_address, new_address in record.fenced:
        if new_address == flow.remote:
            untranslated.append(flow.to(wire_address))
        else:
            translated.append(flow.to(wire_address))
    return untranslated, translated


def _wire_addresses(record: RouteRecord, routes: RouteChanges) -> dict[Flow, str]:
    """Return the address to which each connection's packets must go after the migration."""
    # A connection that is translated already follows its peer, if that moves again.
    addresses = {flow: routes["moves"].get(address, address) for flow, address in record.flows}
    # A fenced one goes to its peer's new node. If this migration fences none, the fence is an aborted one's.
    if routes["connections"]:
        addresses |= {flow: new_address for flow, _, new_address in record.fenced}
    # The sockets of a tree that has itself migrated were restored with the real addresses.
    return addresses | {flow: flow.remote for flow in map(Flow._make, routes["own"])}


def _targets(routes: RouteChanges) -> dict[str, str]:
    """Return all of a job's redirections after a migration, in the form of `old_addresses.rules`."""
    ports = {f"{kind} {address} {port}": to for kind, address, port, to in routes["redirects"]}
    return usable_targets(ports | (routes["former"] or {}))


def switched(record: RouteRecord, routes: RouteChanges) -> RouteRecord:
    """Return the record of a tree's address translations as it is after a migration's changes. No I/O, and
    idempotent.
    """
    aliases = tuple(Redirect(*fields) for fields in routes["aliases"])
    # A connected UDP socket that has migrated sees the real address, and aliases must leave it alone.
    aliased = {
        (alias.kind, address, alias.port) for alias in aliases for address in (alias.address, alias.to)
    }
    # So a rule is needed for such a socket, and for each whose packets go elsewhere than it believes.
    needed_flows = tuple(
        (flow, wire_address)
        for flow, wire_address in _wire_addresses(record, routes).items()
        if flow.remote != wire_address or (flow.kind, wire_address, flow.remote_port) in aliased
    )
    # Port 0 stands for all other ports of an address. The BPF table handles those, and nftables does not.
    redirects = tuple(redirect for redirect in map(Redirect._make, routes["redirects"]) if redirect.port)
    return RouteRecord(
        flows=needed_flows,
        aliases=aliases,
        redirects=redirects,
        retired=tuple(sorted({*record.retired, *routes["retired"]})),
        here=tuple(routes["here"]),
    )


def _as_socket_sees(wire: Flow) -> Flow:
    flow = real_addresses.across_nat(wire, incoming=True)
    if flow.to(wire.remote) != wire:
        raise real_addresses.UntraceableConnectionError(
            flow=wire, why="the NAT changes a port or the local address"
        )
    return flow


@contextmanager
def _locked(folder: Path, how: int = fcntl.LOCK_EX) -> Iterator[None]:
    """Lock a tree's folder, and turn failures in the block into :class:`RoutesFailedError`."""
    try:
        with route_tables.locked(folder, how):
            yield
    except (OSError, nft.NftError, conntrack.ConntrackError) as error:
        # When a tree ends, its holder removes the folder while we use it.
        is_missing = isinstance(error, ProcessLookupError | FileNotFoundError)
        if not is_missing or route_records.tree_is_alive(folder):
            raise RoutesFailedError(why=error) from error


def abandoned() -> list[Path]:
    """Return the address translation folders of trees that have ended, and that nobody cleaned up because
    their cw-routes process had been killed.
    """
    return [
        folder
        for folder in route_records.folders()
        if not route_records.tree_is_alive(folder) and not RouteHolder(folder).is_running()
    ]


def remove(folder: Path) -> None:
    """Remove a tree's nftables tables for address translation, and the folder that records them."""
    with _locked(folder):
        RouteHolder(folder).remove()


def remove_ended() -> None:
    """Remove from our network namespace the address translation tables of all trees that have ended, because
    a new tree may have connections with the same endpoints.
    """
    for folder in route_records.folders():
        if not route_records.tree_is_alive(folder):
            remove(folder)


def maintain(containers: Iterable[int] = ()) -> None:
    """Repair the nftables tables that translate addresses for this node's trees, and drop the entries that
    are no longer needed. Logs failures.

    :param containers: the pid of a process in each container whose network namespace is to be included.
    """
    _maintain_here()
    maintained_networks = {nft.network_namespace()}
    for pid in containers:
        with suppress(procfs.ProcessGoneError):
            network = procfs.namespace(pid, "net")
            if network not in maintained_networks and route_records.folders(network):
                maintained_networks.add(network)
                with netns.network_of(pid):
                    _maintain_here()


def _maintain_here() -> None:
    for folder in route_records.folders():
        try:
            with _locked(folder, fcntl.LOCK_EX | fcntl.LOCK_NB):
                route_tables.maintain(folder)
        except RoutesFailedError as error:
            # A folder that another process has locked is just skipped.
            if not isinstance(error.__cause__, BlockingIOError):
                _log.warning("warning: %s: %s", folder, error.message)
    reserved_ports.release_unused()
