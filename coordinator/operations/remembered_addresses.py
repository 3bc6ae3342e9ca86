"""Keep the addresses that a job remembers, such as MASTER_ADDR, leading to the right trees when it comes back
to nodes that it ran on before (docs/internals/routes.md). No I/O.

A tree's *first node* is the one on which it was started. A job learns most addresses at its start, so those
of a first node belong to its tree for good.

While another tree runs there they can't be redirected as a whole, because that tree must be reachable too.

If the spare of a recovery is a tree's first node, that tree returns to it, and leaves its own node to the
lost tree. Nothing is redirected there.

If `restore --nodes` or `migrate` gives a tree's first node to another tree, the TCP ports on which only the
first tree listens are redirected to the first tree, and a note names them. If another program on the node
listens on such a port, the command refuses. A recovery does the same if the surviving tree is refused on its
first node, for example for a file that only its present node has. After a restore, and until the next
migration, the job also reaches the first tree on the ports on which both listen, as servers of one kind do.

When the other tree has left that node again, its addresses lead to the first tree, except for the ports on
which only the other tree listens. The addresses of any other node that a tree has left mean the tree that
gets the node. A note says so if the old tree has listeners.

The table of old addresses has one entry for each address that the job has had and left, however often it has
moved. No entry is dropped, since the job may remember any address.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from cw_snapshot.coordinator.operations.placement import Interfaces, OldTree, Placement, pair_interfaces
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import SocketEndsJson


def return_to_first_nodes(first: Sequence[str], old: Sequence[str], new: Sequence[str]) -> list[str]:
    """Rearrange a recovery's nodes so that a tree returns to its first node if that is one of the spares.

    That tree leaves its own node to the tree for which the spare was meant. Trees that share a node stay
    together.

    :param first: each tree's first node.
    :param old: each tree's node until now.
    :param new: each tree's node, with the spares in place of the lost nodes.
    """
    nodes = list(new)
    spares = set(new) - set(old)
    settled = set[str]()
    for tree, first_node in enumerate(first):
        if first_node not in spares or first_node in settled:
            continue
        present_node = nodes[tree]
        if present_node in settled:  # it shares a node with a tree that has returned there
            continue
        settled.add(first_node)
        if present_node != first_node:
            swap = {first_node: present_node, present_node: first_node}
            nodes = [swap.get(node, node) for node in nodes]
    return nodes


def listening_ports(listeners: Iterable[str], addresses: Iterable[str]) -> set[int]:
    """Return the ports of those TCP listeners, given as ADDRESS:PORT, that one of `addresses` reaches."""
    hosts = set()
    for address in addresses:
        hosts |= {address, "::"}  # by default, IPv6's wildcard covers IPv4 too
        if ":" not in address:
            hosts.add("0.0.0.0")  # noqa: S104
    endpoints = (listener.rpartition(":") for listener in listeners)
    return {int(port) for host, _, port in endpoints if host in hosts}


def listeners_of(sockets: Iterable[SocketEndsJson]) -> list[str]:
    """Return ADDRESS:PORT of the TCP listeners among a tree's sockets."""
    return [
        socket["local"] for socket in sockets if socket["kind"] == "tcp" and socket["state"] == "listening"
    ]


def _nodes_by_address(nodes: Iterable[str], interfaces: Mapping[str, Interfaces]) -> dict[str, str]:
    node_at: dict[str, str] = {}
    for node in nodes:
        for addresses in interfaces[node].values():
            node_at.update(dict.fromkeys(addresses, node))
    return node_at


def _notes_on_later_nodes(
    placement: Placement,
    node_at: Mapping[str, str],
    tree_at: Mapping[str, int],
    noted: Collection[tuple[str, int]],
    ports: Callable[[Iterable[int], str], set[int]],
) -> list[str]:
    """Warn of each listening tree whose last node, which was not its first, now runs another tree.

    :param node_at: the job's new node that has each address.
    :param tree_at: the lowest-numbered tree at each new address.
    :param noted: the pairs of a node and a tree that have a note already.
    :param ports: returns the ports on which some trees listen at a new address.
    """
    nodes = [tree.node for tree in placement.trees]
    first_on = {tree.node: tree.tree for tree in reversed(placement.trees)}
    nodes_left_by_trees = []
    for address, new_address in placement.peers.items():
        node = node_at.get(address)
        tree = tree_at.get(new_address)
        if not node or tree is None:
            continue
        if new_address == address or nodes[tree] == node:  # the address still reaches that tree
            continue
        if (node, tree) not in noted and ports([tree], new_address):
            nodes_left_by_trees.append((node, tree))
    return [
        f"tree {tree} ran on {node} for a time: if it announced that address then, "
        f"new connections to it now reach tree {first_on[node]}"
        for node, tree in dict.fromkeys(nodes_left_by_trees)
    ]


def keep_remembered(
    placement: Placement, old: Sequence[OldTree], job: ClusterJob, interfaces: Mapping[str, Interfaces]
) -> Placement:
    """Return a placement in which the addresses of each tree's first node lead to that tree: all ports if the
    job has left that node, else the TCP ports on which that tree listens. Its notes say which addresses
    reach another tree than before.

    :param job: its record at the take.
    :param interfaces: of each new node.
    """
    trees_on: dict[str, list[int]] = {}
    start_nodes = dict(enumerate(job.start_nodes))
    trees_together: dict[tuple[str, str | None], list[int]] = {}  # by their present and their first node
    for placed in placement.trees:
        trees_on.setdefault(placed.node, []).append(placed.tree)
        trees_together.setdefault((placed.node, start_nodes.get(placed.tree)), []).append(placed.tree)
    node_at = _nodes_by_address(trees_on, interfaces)
    # A tree's `own` maps its old addresses to its new ones. Reversed, so that the lowest-numbered tree of a
    # node gets the node's addresses.
    tree_at = {
        new_address: tree.tree for tree in reversed(placement.trees) for new_address in tree.own.values()
    }
    listeners = [listeners_of(tree.sockets) for tree in old]

    def ports(trees: Iterable[int], new_address: str) -> set[int]:
        """Return the ports on which these trees will listen at `new_address`."""
        all_ports: set[int] = set()
        for tree in trees:
            old_addresses = [
                address for address, to in placement.trees[tree].own.items() if to == new_address
            ]
            all_ports |= listening_ports(listeners[tree], old_addresses)
        return all_ports

    # `former` redirects all ports of an address, and `redirects` single ports.
    former = dict(placement.former)
    redirects = {(kind, address, port): to for kind, address, port, to in placement.redirects}
    contested = []
    # For the notes, by first node and tree: the tree's listening ports that still lead to it there, and those
    # that lead to another tree.
    kept_ports: dict[tuple[str, int], set[int]] = {}
    shared_ports: dict[tuple[str, int], set[int]] = {}
    for address, tree, new_address in _first_addresses(placement, old, job, interfaces, tree_at):
        own_ports = ports(trees_together[placement.trees[tree].node, start_nodes.get(tree)], new_address)
        node = node_at.get(address)
        if node is not None:
            # Another tree runs on this tree's first node. The job knows that one by its own first address.
            occupant_ports = ports(trees_on[node], address)
            for port in sorted(own_ports - occupant_ports):
                redirects.setdefault(("tcp", address, port), new_address)
            contested += [["tcp", address, port, new_address] for port in sorted(own_ports & occupant_ports)]
            redirected_ports = {
                port
                for port in own_ports
                if redirects.get(("tcp", address, port), new_address) == new_address
            }
            kept_ports.setdefault((node, tree), set()).update(redirected_ports)
            shared_ports.setdefault((node, tree), set()).update(own_ports - redirected_ports)
        elif former.get(address, new_address) != new_address:
            # Another tree has run there since, and has left. It keeps the ports on which only it listens.
            other_address = former[address]
            former[address] = new_address
            other_trees = [tree_at[other_address]] if other_address in tree_at else []
            for port in sorted(ports(other_trees, other_address) - own_ports):
                redirects.setdefault(("tcp", address, port), other_address)

    notes = [
        _displaced_note(node, tree, kept_ports[node, tree], shared_ports[node, tree])
        for node, tree in kept_ports
    ]
    notes += _notes_on_later_nodes(placement, node_at, tree_at, kept_ports, ports)
    redirect_rows = [[kind, address, port, to] for (kind, address, port), to in redirects.items()]
    return replace(placement, former=former, redirects=redirect_rows, contested=contested, notes=notes)


def _first_addresses(
    placement: Placement,
    old: Sequence[OldTree],
    job: ClusterJob,
    interfaces: Mapping[str, Interfaces],
    tree_at: Mapping[str, int],
) -> Iterator[tuple[str, int, str]]:
    """For each tree that is away from its first node, yield that node's addresses, as far as we know them.

    Each comes with the tree's number, and the address that the tree now has in its place.
    """
    interfaces_by_node = {tree.node: tree.interfaces for tree in old} | dict(interfaces)
    owners: dict[str, tuple[int, str]] = {}
    # An older release did not record `first_nodes` when it moved a job. Any former address may then be that
    # of a first node.
    if not job.first_nodes:
        for address in job.former_addresses:
            new_address = placement.peers.get(address, "")
            if new_address in tree_at:
                owners[address] = tree_at[new_address], new_address
    job_addresses = {*placement.peers, *(address for _, address, _, _ in placement.redirects)}
    for tree, first_node in zip(placement.trees, job.start_nodes, strict=False):
        for address, new_address in pair_interfaces(
            interfaces_by_node.get(first_node, {}), interfaces[tree.node]
        ).items():
            if address in job_addresses:  # else it is another cluster's node of the same name
                owners.setdefault(address, (tree.tree, new_address))
    return (
        (address, tree, new_address)
        for address, (tree, new_address) in owners.items()
        if address != new_address
    )


def _displaced_note(node: str, tree: int, kept: Iterable[int], shared: Iterable[int]) -> str:
    """Say what still reaches a tree at the addresses of its first node, on which another tree now runs.

    :param kept: the TCP ports that are redirected to it.
    :param shared: those on which it listens too, but which lead to another tree.
    """
    name = " (MASTER_ADDR)" if tree == 0 else ""
    text = f"the job knows tree {tree} by the address of {node}{name}, where another tree now runs: "
    ports = ", ".join(map(str, sorted(kept)))
    if ports:
        text += f"only TCP port {ports} there leads to tree {tree}"
    else:
        text += f"new connections to that address no longer reach tree {tree}"
    ports = ", ".join(map(str, sorted(shared)))
    if ports:
        text += f"; both listen on port {ports}, which reaches the other tree"
    return f"{text}. With tree {tree} on {node}, all ports would reach it"
