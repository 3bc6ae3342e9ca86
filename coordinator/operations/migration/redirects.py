"""Compute where new connections to a job's old addresses must lead after a migration. Pure.

Terms (docs/internals/routes.md):

- A *former address* is one that the job had before a restore. It leads to a present address, on all ports.
- A *redirect* leads new connections from one port of an old address to the address that has that port now.
- An *alias* makes a migrated UDP port appear at the address that it had before its first migration.
- A tree's *first node* is the one on which it was started. The job knows the tree by that node's addresses.
- A former address is *retired* if a destination has it: the arriving tree must be reachable there.
- A tree is *displaced* if it stays where it is, while another tree migrates to its first node.

For example, tree 0 was started on node A and restored on B, so A's address is a former address that leads to
B. Now tree 1 migrates to A. That retires the address and displaces tree 0. Only the ports on which tree 0
listens are *kept*: each gets a redirect from A to B.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from cw_snapshot.coordinator.operations.migration.addresses import AddressChange, ReachablePort, Sockets
from cw_snapshot.coordinator.operations.placement import FIRST_EPHEMERAL_PORT, pair_interfaces
from cw_snapshot.coordinator.operations.remembered_addresses import listening_ports
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.network.translation.route_records import Redirect

_ALL_OTHER_PORTS = 0
"""As a redirect's port: all TCP ports of the address that have no redirect of their own."""


class PortRedirects:
    """The redirects and aliases of one migration."""

    def __init__(self, change: AddressChange) -> None:
        self._change = change
        self._job = change.job
        self._listeners: dict[int, Sequence[str]] = {}
        """By tree: ADDRESS:PORT of the listeners given to :meth:`keep_ports`."""

    def _staying_trees(self) -> Iterator[tuple[int, list[str]]]:
        """Yield each tree that does not migrate, with its node's addresses."""
        for tree, node in enumerate(self._job.nodes):
            if node not in self._change.moves:
                yield tree, self._change.addresses[node]

    @property
    def displaced(self) -> dict[str, int]:
        """Maps a destination's addresses to the tree that was started on that node, and now stays elsewhere.

        A restore has redirected all ports of those addresses to that tree. That must end, since the arriving
        tree has to be reachable there.
        """
        job = self._job
        tree_at: dict[str, int] = {}  # the lowest-numbered tree at each address
        for tree, addresses in self._staying_trees():
            for address in addresses:
                tree_at.setdefault(address, tree)

        displaced = {}
        for address in self._change.retired:
            target = job.former_addresses[address]
            if target not in tree_at:
                continue
            tree = tree_at[target]
            # Older releases did not record `first_nodes`. Without them, any earlier node may be the first.
            if not job.first_nodes or address in self._change.addresses.get(job.first_nodes[tree], ()):
                displaced[address] = tree
        return displaced

    @property
    def known_at_destinations(self) -> set[int]:
        """The trees that stay, and that the job knows by a destination's address, on all ports or on some."""
        job = self._job
        redirect_targets = {
            to for _, address, _, to in job.redirects if address in self._change.destination_addresses
        }
        redirected = {
            tree for tree, addresses in self._staying_trees() if redirect_targets.intersection(addresses)
        }
        return redirected | set(self.displaced.values())

    def keep_ports(self, tree: int, listeners: Sequence[str]) -> None:
        """Keep these TCP listeners of a tree in :attr:`known_at_destinations` reachable there."""
        self._listeners[tree] = listeners

    def kept_ports(self, sockets: Sockets) -> list[Redirect]:
        """Return the redirects for :meth:`keep_ports`, except for ports that the arriving tree has."""
        arriving_ports = {
            (self._change.new_addresses[address], port)
            for kind, address, port in self._change.ports(sockets)
            if kind == "tcp"
        }
        redirects = []
        for address, tree in self.displaced.items():
            target = self._job.former_addresses[address]
            ports = sorted(listening_ports(self._listeners.get(tree, ()), [target]))
            redirects += [
                Redirect("tcp", address, port, target)
                for port in ports
                if (address, port) not in arriving_ports
            ]
        return redirects

    def findings(self, sockets: Sockets) -> Iterator[Finding]:
        """Yield a finding if former addresses will no longer lead to their trees."""
        former = self._job.former_addresses
        addresses = [
            address
            for address in self._change.retired
            if self._change.new_address(former[address]) != address
        ]
        if not addresses:
            return
        what = (
            "other ranks ran on the destination before the job was restored: new connections to "
            "their old address will no longer reach them"
        )
        ports = sorted({redirect.port for redirect in self.kept_ports(sockets)})
        if ports:
            what += f", except those to TCP port {', '.join(map(str, ports))}"
        # Tree 0 has MASTER_ADDR. If its node has not listed its listeners, none of its ports is kept.
        master_is_cut_off = 0 in self.displaced.values() and 0 not in self._listeners
        yield Finding(
            "former-node",
            Severity.REFUSAL if master_is_cut_off else Severity.WARNING,
            what,
            ", ".join(f"{address} leads to {self._job.former_addresses[address]}" for address in addresses),
            "if the job dials other ports of that address, for example of MASTER_ADDR, choose "
            "another node, or first migrate those ranks back to the destination",
        )

    def after_migration(self, sockets: Sockets) -> tuple[list[list[Any]], list[list[Any]]]:
        """Return the job's redirects and its aliases, as its record stores them."""
        ports = list(self._change.ports(sockets))
        redirects = chain(self._single_ports(ports), self.kept_ports(sockets), self._other_ports())
        return _redirects_json(redirects), _redirects_json(self._aliases(ports))

    def _addresses_returned_to(self) -> set[str]:
        """Return the addresses of the nodes to which a tree moves that was started there."""
        pairs = zip(self._job.first_nodes, self._job.nodes, strict=False)
        nodes_returned_to = (first for first, present in pairs if self._change.moves.get(present) == first)
        return self._change.addresses_of(nodes_returned_to)

    def _single_ports(self, ports: Sequence[ReachablePort]) -> list[Redirect]:
        """Return the job's redirects of single ports after the migration, oldest first.

        They are the old redirects that stay as they are, then the old ones that follow a migrating listener,
        and last the new ones. The order matters: of two redirects of one address and port, the first wins.

        :param ports: the ports of the migrating trees, at their addresses before the migration.
        """
        all_redirects = map(Redirect._make, self._job.redirects)
        old_redirects = [redirect for redirect in all_redirects if redirect.port != _ALL_OTHER_PORTS]
        unchanged = [redirect for redirect in old_redirects if self._stays_unchanged(redirect)]

        following = []
        new_redirects = []
        first_node_addresses = self._addresses_returned_to()
        for kind, address, port in ports:
            former_addresses = self._change.former_leading_to.get(address, [])
            if kind == "udp":
                new_redirects += [Redirect(kind, former, port, address) for former in former_addresses]
                continue
            # The addresses that this listener has left in earlier migrations, oldest first.
            earlier_addresses = [
                redirect.address
                for redirect in old_redirects
                if (redirect.kind, redirect.to, redirect.port) == (kind, address, port)
            ]
            target = self._change.new_addresses[address]
            # A listener that is back where the job has always known it needs no redirect.
            may_be_first_node = not self._job.first_nodes or target in first_node_addresses
            is_back_at_oldest_address = earlier_addresses[:1] == [target]
            if is_back_at_oldest_address and may_be_first_node:
                continue
            following += [Redirect(kind, earlier, port, target) for earlier in earlier_addresses]
            new_redirects += [
                Redirect(kind, former, port, target)
                for former in former_addresses
                if former in self._change.retired
            ]
            new_redirects.append(Redirect(kind, address, port, target))
        return [*unchanged, *following, *new_redirects]

    def _stays_unchanged(self, redirect: Redirect) -> bool:
        # A UDP redirect leads to the port's alias, which never changes.
        if redirect.kind == "udp":
            return True
        # Its tree migrates. If that still listens, the port gets a redirect to the new address.
        if redirect.to in self._change.new_addresses:
            return False
        return not self._is_in_the_way(redirect)

    def _is_in_the_way(self, redirect: Redirect) -> bool:
        """Return whether a TCP redirect is for a closed listener, at a port that the kernel may give to a
        listener of the arriving tree. That new listener would never be reached.
        """
        if redirect.address not in self._change.destination_addresses or redirect.port < FIRST_EPHEMERAL_PORT:
            return False
        trees = [
            tree for tree, node in enumerate(self._job.nodes) if redirect.to in self._change.addresses[node]
        ]
        if not trees or not all(tree in self._listeners for tree in trees):  # their listeners are not known
            return False
        return not any(
            redirect.port in listening_ports(self._listeners[tree], [redirect.to]) for tree in trees
        )

    def _other_ports(self) -> Iterator[Redirect]:
        """Yield a redirect of `_ALL_OTHER_PORTS` for each address that a migration has vacated."""
        job = self._job
        nodes_after = [self._change.moves.get(node, node) for node in job.nodes]
        targets = {
            address: self._change.new_address(to)
            for _, address, port, to in job.redirects
            if port == _ALL_OTHER_PORTS
        }
        targets |= self._change.new_addresses
        # A first node's addresses belong to its tree, whichever tree leaves that node now.
        for first, node_after in reversed(list(zip(job.first_nodes, nodes_after, strict=False))):
            if first in self._change.moves:
                targets |= pair_interfaces(
                    self._change.interfaces[first], self._change.interfaces[node_after]
                )
        in_use = self._change.addresses_of(nodes_after)
        return (
            Redirect("tcp", address, _ALL_OTHER_PORTS, to)
            for address, to in targets.items()
            if address not in in_use
        )

    def _aliases(self, ports: Sequence[ReachablePort]) -> Iterator[Redirect]:
        """Yield the job's UDP aliases after the migration. A port keeps the address of its first alias."""
        old_aliases = [Redirect(*fields) for fields in self._job.aliases]
        yield from (alias for alias in old_aliases if alias.to not in self._change.new_addresses)
        known_addresses = {(alias.to, alias.port): alias.address for alias in old_aliases}
        for kind, address, port in ports:
            if kind == "udp":
                yield Redirect(
                    kind,
                    known_addresses.get((address, port), address),
                    port,
                    self._change.new_addresses[address],
                )


def _redirects_json(redirects: Iterator[Redirect]) -> list[list[Any]]:
    """Return the redirections of migrated ports to their new addresses, as JSON. Of two trees that had the
    same port at one address, the first keeps it.
    """
    by_port: dict[ReachablePort, Redirect] = {}
    for redirect in redirects:
        by_port.setdefault((redirect.kind, redirect.address, redirect.port), redirect)
    return [list(redirect) for redirect in by_port.values() if redirect.address != redirect.to]
