"""Place a job's trees on nodes for a restore, and map their old addresses to new ones.

A tree is the unit of placement: it is restored as a whole on one node. A node may have several, and the trees
of one old node may go to different new ones.

:func:`place` pairs the interfaces of each tree's old and new node. Its result serves two needs:

- The sockets in the snapshot get new addresses: local ends by their tree's table `own`, and remote ends by
  `peers`, with the exceptions in `endpoints`.
- The job still remembers old addresses, and will dial them. Nodes redirect such new connections: whole
  addresses by `former`, and single ports by `redirects` (docs/internals/routes.md).

An *inner* connection has both ends in the job. A large job has very many, so callers first leave them out,
and pass them only if the result says `needs_all_sockets`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.network.addresses import AddressMap, pair_addresses
from cw_snapshot.snapshot.network.translation import first_addresses
from cw_snapshot.snapshot.tree_metadata import SocketEndsJson

FIRST_EPHEMERAL_PORT = 32768
"""From here on, Linux by default picks the ports of listeners that name none, such as NCCL's (ip(7))."""
Interfaces = Mapping[str, Sequence[str]]
"""Maps the name of each of a node's network interfaces to its IP addresses, in the order in which the node
lists them.
"""


class PlacementError(CwError):
    """The trees of the job can't be restored on {nodes}.

    Fix: give --nodes one node for each tree of the job. If the number is already right, resolve the listed
    problem, or name other nodes.
    """

    code = "placement"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class OldTree:
    """A tree's node, IP addresses and sockets at the time of its take, from which a restore works out its new
    addresses.
    """

    node: str
    interfaces: Interfaces
    sockets: Sequence[SocketEndsJson]
    """The tree's sockets at the take, each with its kind, state, and local and remote address."""
    management: Interfaces = field(default_factory=dict)
    """The addresses of the old node's management interfaces (those named mgmt*). The job is not meant to use
    them, but its connections to the outside may take the default route there.
    """
    inner_hosts: Sequence[str] = ()
    """The local addresses of the connections within the job that `sockets` leaves out."""

    def hosts(self, end: Literal["local", "remote"]) -> set[str]:
        """Return the addresses at the `local` or `remote` ends of the tree's sockets. `inner_hosts` count
        as both, since each is the remote address of a socket in some tree.
        """
        return {socket.get(end, "").rpartition(":")[0] for socket in self.sockets}.union(self.inner_hosts)


@dataclass(frozen=True, slots=True)
class PlacedTree:
    """One tree of a restore: its number, its old and its new node, and the table from its old IP addresses to
    its new ones.
    """

    tree: int
    old_node: str
    node: str
    own: dict[str, str]
    """Maps the addresses of the tree's old node to those of its new one."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The new nodes and addresses of all trees of a job."""

    trees: list[PlacedTree]
    peers: dict[str, str]
    """Maps every old address of the job, including those from before earlier restores, to the new address of
    the lowest-numbered tree that had it.
    """
    endpoints: dict[str, str] = field(default_factory=dict)
    """Maps a socket's old ADDRESS:PORT to its new IP address. It is needed when trees that shared a node are
    restored on different nodes, so that the old address alone does not tell the new one.
    """
    former: dict[str, str] = field(default_factory=dict)
    """Maps each IP address that the job had on earlier nodes to the address that replaces it, to redirect
    connections that the job opens later. Addresses that one of the job's new nodes has are left out, since
    traffic to them must reach that node.
    """
    redirects: list[list[Any]] = field(default_factory=list)
    """The job's ports that earlier migrations moved to another node: protocol, old address, port, and the
    address to which new connections go. remembered_addresses.py adds the listening ports of each tree that
    was started on a node where another tree now runs.
    """
    contested: list[list[Any]] = field(default_factory=list)
    """As `redirects`, for such ports on which the other tree listens too. They are redirected only in the
    job's own calls, and not recorded: an open connection to one of them is the other tree's.
    """
    first_addresses: dict[str, str] = field(default_factory=dict)
    """Maps each new address to the one that its tree had at the job's start, if they differ."""
    notes: list[str] = field(default_factory=list)
    """Tells the user of addresses that the job may remember, and that now reach another tree."""
    needs_all_sockets: bool = False
    """Whether this placement must be made again, with the connections that its old trees have left out."""

    @property
    def redirect_table(self) -> dict[str, str]:
        """All redirections as one table for a node to install: from an old address of the job, or from
        `PROTOCOL ADDRESS PORT` for a migrated port, to the new address.
        """
        ports = (*self.contested, *self.redirects)
        return self.former | {f"{kind} {address} {port}": to for kind, address, port, to in ports}

    def with_first_addresses(self, at_take: Mapping[str, str]) -> Placement:
        """Return a copy of this placement that has its `first_addresses`, given those at the take."""
        after = first_addresses.after_moves(at_take, (tree.own for tree in self.trees))
        return replace(self, first_addresses=first_addresses.differing(after))

    def after_migrations(self, job: ClusterJob, old: Sequence[OldTree] = ()) -> Placement:
        """Return a copy of this placement that also redirects the ports that earlier migrations moved to
        other nodes, since the job's processes still connect to those ports at their original addresses.

        For example, peers know a port as 10.0.0.1:29500. It had migrated to 10.0.0.2 by the take, and its
        tree is now placed on 10.0.0.3. The redirect is then ["tcp", "10.0.0.1", 29500, "10.0.0.3"].

        :param job: its record at the take.
        :param old: its trees, whose open connections to those ports get the real addresses.
        """
        migrated_ports = _migrated_ports(job)
        addresses_in_use = {address for tree in self.trees for address in tree.own.values()}
        dialled, listening = _dialled_and_listening(old if migrated_ports else ())
        redirects = []
        endpoints = dict(self.endpoints)
        for kind, known_address, port, address_at_take in migrated_ports:
            new_address = self.endpoints.get(f"{address_at_take}:{port}") or self.peers.get(address_at_take)
            has_open_connection = kind == "tcp" and f"{known_address}:{port}" in dialled
            if new_address and has_open_connection:
                endpoints[f"{known_address}:{port}"] = new_address
            if new_address in (None, known_address):
                continue
            if known_address in addresses_in_use and _redirect_would_clash(kind, port, listening):
                continue
            redirects.append([kind, known_address, port, new_address])
        return replace(self, redirects=redirects, endpoints=endpoints)


class _MigratedPort(NamedTuple):
    """A port that moved to another node before the take."""

    kind: str
    known_address: str
    """The address at which peers still dial the port."""
    port: int
    address_at_take: str
    """The address that the port really had."""


def _migrated_ports(job: ClusterJob) -> list[_MigratedPort]:
    """Return the ports of the job's redirects, and then those of its *aliases*.

    An alias is an old address by which peers still know a migrated UDP port. A UDP redirect leads to an
    alias, so its real address takes a second look-up.
    """
    real_address_of_alias = {(kind, alias, port): address for kind, alias, port, address in job.aliases}
    redirected_ports = []
    for kind, known_address, port, destination in job.redirects:
        address_at_take = real_address_of_alias.get((kind, destination, port), destination)
        redirected_ports.append(_MigratedPort(kind, known_address, port, address_at_take))
    return redirected_ports + [_MigratedPort(*alias) for alias in job.aliases]


def _redirect_would_clash(kind: str, port: int, listening: set[int]) -> bool:
    """Return whether a port's redirect could catch other traffic, at an address that the job uses again."""
    if kind != "tcp":
        # Restored UDP sockets are connected to real addresses, so NAT can't tell them from new ones.
        return True
    if port in listening:
        return False
    # The redirect of a closed listener would hide a new one that the kernel gives the same port. Port 0
    # stands for all other ports.
    is_fixed_port = 0 < port < FIRST_EPHEMERAL_PORT
    return not is_fixed_port


def choose_nodes(trees: int, nodes: Sequence[str]) -> list[str]:
    """Return a node for each tree, in the order of the trees. With fewer nodes than trees, consecutive trees
    share a node, and the first nodes get the extra ones.

    :raises PlacementError: there are more nodes than trees.
    """
    if not 1 <= len(nodes) <= trees or len(set(nodes)) != len(nodes):
        why = f"{len(nodes)} nodes are named, but the job has {trees} trees, and each tree goes to one node"
        raise PlacementError(nodes=nodes_text(nodes), evidence=[why])
    trees_per_node, extra_trees = divmod(trees, len(nodes))
    tree_nodes = []
    for index, node in enumerate(nodes):
        count = trees_per_node + 1 if index < extra_trees else trees_per_node
        tree_nodes += [node] * count
    return tree_nodes


def _dialled_and_listening(old: Sequence[OldTree]) -> tuple[set[str], set[int]]:
    """Return the remote TCP ends that no tree has, and the ports on which a tree listens."""
    # A connection that a restore's table redirected shows the dialled end, which no tree really has.
    sockets = [socket for tree in old for socket in tree.sockets if socket["kind"] == "tcp"]
    dialled = {socket["remote"] for socket in sockets} - {socket["local"] for socket in sockets}
    listening = {
        int(socket["local"].rpartition(":")[2]) for socket in sockets if socket["state"] == "listening"
    }
    return dialled, listening


def _translations(
    old: Sequence[OldTree], placed: Sequence[PlacedTree], former_at_take: Mapping[str, str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the new address for each old one, and the exceptions by ADDRESS:PORT: trees that have shared a
    node may be on different ones now.
    """
    peers: dict[str, str] = {}
    for tree in placed:
        for address, new_address in tree.own.items():
            peers.setdefault(address, new_address)

    exceptions_by_address: dict[str, dict[str, str]] = {}
    for tree, old_tree in zip(placed, old, strict=True):
        if tree.own.items() <= peers.items():  # `peers` is right for all of this tree's addresses
            continue
        for socket in old_tree.sockets:
            host, _, port = socket["local"].rpartition(":")
            # Our net plugin listens on all addresses, and its peers dial it again after the restore.
            listens_on_all = socket["state"] == "listening" and host in ("0.0.0.0", "::")  # noqa: S104
            addresses = tree.own if listens_on_all else tree.own.keys() & {host}
            for address in addresses:
                if tree.own[address] != peers[address]:
                    exceptions_by_address.setdefault(address, {})[port] = tree.own[address]
    # A connection that the last restore's table redirected still shows the dialled address.
    for address, address_at_take in former_at_take.items():
        if address not in peers and address_at_take in peers:
            peers[address] = peers[address_at_take]
            exceptions_by_address[address] = exceptions_by_address.get(address_at_take, {})

    endpoints = {}
    for host, moved_ports in exceptions_by_address.items():
        for port, new_address in moved_ports.items():
            endpoints[f"{host}:{port}"] = new_address
    return peers, endpoints


def place(
    old: Sequence[OldTree],
    nodes: Sequence[str],
    interfaces: Mapping[str, Interfaces],
    former: Mapping[str, str] | None = None,
    management: Mapping[str, Interfaces] | None = None,
) -> Placement:
    """Work out the addresses of a job on its new nodes.

    :param nodes: one for each tree.
    :param interfaces: of each new node.
    :param former: `Placement.former` of the job's previous restore, which leads to the addresses at the take.
        The job still knows addresses of nodes that it ran on before, for example from MASTER_ADDR.
    :param management: the addresses of each new node's management interfaces.
    :raises PlacementError: an address that the job uses has no counterpart, or two trees on one node would
        have the same port.
    """
    management = management or {}
    placed = [
        PlacedTree(number, tree.node, node, _address_table(tree, interfaces[node], management.get(node, {})))
        for number, (tree, node) in enumerate(zip(old, nodes, strict=True))
    ]
    former_at_take = former or {}
    peers, endpoints = _translations(old, placed, former_at_take)

    # Traffic to an address of one of the job's new nodes must reach that node.
    not_redirected: set[str] = set()
    for node in nodes:
        not_redirected |= _all_addresses(interfaces[node]) | _all_addresses(management.get(node, {}))
    # An old management address is redirected only if the job has connected to it. Otherwise the job may
    # still need the old node at that address.
    old_management = {address for tree in old for address in _all_addresses(tree.management)}
    not_redirected |= old_management.difference(*(tree.hosts("remote") for tree in old))
    targets = {address: peers.get(to, to) for address, to in former_at_take.items()} | peers
    redirected = {address: to for address, to in targets.items() if address not in not_redirected}

    placement = Placement(trees=placed, peers=peers, endpoints=endpoints, former=redirected)
    evidence = [*_unmapped(old, placement), *_collisions(old, placement)]
    if evidence:
        raise PlacementError(nodes=nodes_text(dict.fromkeys(nodes)), evidence=evidence)
    return replace(placement, needs_all_sockets=_needs_all_sockets(old, placement))


def _needs_all_sockets(old: Sequence[OldTree], placement: Placement) -> bool:
    """Return whether the ports of inner connections matter: if trees that have shared an address get
    different ones, or if trees come together whose ports may collide.
    """
    first_tree_on_node: dict[str, OldTree] = {}
    for old_tree, tree in zip(old, placement.trees, strict=True):
        first = first_tree_on_node.setdefault(tree.node, old_tree)
        joins_other_tree = (first.node, first.interfaces) != (old_tree.node, old_tree.interfaces)
        inner_addresses = tree.own.keys() & old_tree.inner_hosts
        if joins_other_tree or any(
            tree.own[address] != placement.peers[address] for address in inner_addresses
        ):
            # The ports matter. But a second placement is needed only if any connections were left out.
            return any(old_tree.inner_hosts for old_tree in old)
    return False


def _all_addresses(interfaces: Interfaces) -> set[str]:
    return {address for addresses in interfaces.values() for address in addresses}


def _address_table(tree: OldTree, interfaces: Interfaces, management: Interfaces) -> dict[str, str]:
    """Map a tree's old addresses to its new node's. A management address counts only if a socket uses it."""
    used_addresses = tree.hosts("local")
    management_table = {
        address: new_address
        for address, new_address in pair_interfaces(tree.management, management).items()
        if address in used_addresses
    }
    return pair_interfaces(tree.interfaces, interfaces) | management_table


def pair_interfaces(old: Interfaces, new: Interfaces) -> dict[str, str]:
    """Return a table from an old node's IP addresses to a new node's. Interfaces with the same name are
    paired first, and the remaining ones in the order in which the nodes list them.
    """
    unpaired = [name for name in new if name not in old]
    table: dict[str, str] = {}
    for name, addresses in old.items():
        if name in new:
            table |= pair_addresses(addresses, new[name])
        elif unpaired:
            partner = unpaired.pop(0)
            table |= pair_addresses(addresses, new[partner])
    return table


def _unmapped(old: Sequence[OldTree], placement: Placement) -> list[str]:
    """Return an error message for each IP address of an old node that the job's sockets use, and for which
    the new node has no address to replace it.
    """
    messages = []
    for number, tree in enumerate(old):
        old_addresses = _all_addresses(tree.interfaces) | _all_addresses(tree.management)
        unmapped_addresses = old_addresses - set(placement.trees[number].own)
        used_addresses = tree.hosts("local")
        new_node = placement.trees[number].node
        messages += [
            f"tree {number} uses the address {address} of {tree.node}, "
            f"and {new_node} has no address to replace it"
            for address in unmapped_addresses & used_addresses
        ]
    return messages


def _collisions(old: Sequence[OldTree], placement: Placement) -> list[str]:
    """Return a message for each port that two trees on one node would both have: listeners, and connections
    with the same ends.
    """
    trees_by_socket: dict[tuple[str, str, str, str], list[int]] = {}
    trees_on = Counter(tree.node for tree in placement.trees)
    if len(trees_on) == len(old):  # each tree has a node to itself
        return []
    peers = AddressMap({}, placement.peers, placement.endpoints)
    for number, tree in enumerate(old):
        node = placement.trees[number].node
        if trees_on[node] == 1:
            continue
        own_addresses = AddressMap(placement.trees[number].own)
        socket_keys = set()
        for socket in tree.sockets:
            if socket["kind"] not in ("tcp", "udp"):
                continue
            remote = socket["remote"] if socket["state"] != "listening" else ""
            socket_keys.add(
                (node, socket["kind"], own_addresses.source_text(socket["local"]), peers.target_text(remote))
            )
        for key in socket_keys:
            trees_by_socket.setdefault(key, []).append(number)

    messages = []
    for (node, kind, local, remote), numbers in trees_by_socket.items():
        _, _, port = local.rpartition(":")
        if len(numbers) > 1 and port != "0":
            ends = f"{local} to {remote}" if remote else local
            messages.append(
                f"trees {' and '.join(map(str, numbers))} would both have {kind} {ends} on {node}"
            )
    return messages


def collisions_in_place(old: Sequence[OldTree]) -> list[str]:
    """Return what `place` would have against restoring each tree beside the trees that it was taken with."""
    placed = [PlacedTree(number, tree.node, tree.node, {}) for number, tree in enumerate(old)]
    return _collisions(old, Placement(placed, peers={}))


def participant_names(nodes: Sequence[str]) -> list[str]:
    """Return a name for each tree: that of its node, plus the tree's number where a node has several."""
    count = Counter(nodes)
    return [node if count[node] == 1 else f"{node}#{tree}" for tree, node in enumerate(nodes)]
