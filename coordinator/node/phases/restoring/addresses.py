"""Redirects a restored tree's new connections from the job's old addresses to its new ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext

from cw_snapshot.coordinator.protocol.node_requests import AddressTables
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.network.translation import old_addresses, ray_ports, remembered, reserved_ports
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore
from cw_snapshot.snapshot.runtimes import lookup


def network_of(into: Placeholder | None) -> AbstractContextManager[None]:
    """Put the calling thread into the network that a tree is restored into."""
    return netns.network_of(into.pid) if into else nullcontext()


def _may_use_nat(into: Placeholder | None) -> bool:
    """Return whether NAT in the tree's network would spare all programs outside its container or pod."""
    return into is not None and lookup.has_private_network(into.pid)


def check_translation(addresses: AddressTables | None, into: Placeholder | None) -> list[Finding]:
    """Return a warning if the job has old addresses that can't be translated here."""
    if addresses is None or not (addresses.former or addresses.first):
        return []
    try:
        remembered.check_node()
    except remembered.UnavailableError as error:
        lack = (
            "the job's new connections come from its new addresses, which Open MPI does not accept"
            if _may_use_nat(into)
            else "the job's new connections to its old addresses are not redirected"
        )
        what = (
            f"{lack}, because this node can't tell the job's sockets from other programs'; "
            "open connections are kept"
        )
        fix = "use Linux 5.11 or later with BTF, and let cw-snapshot see the root of cgroup version 2"
        return [Finding("old-addresses", Severity.WARNING, what, str(error), fix)]
    return []


def translate_addresses(
    tree_restore: TreeRestore,
    addresses: AddressTables,
    into: Placeholder | None,
    nft_table: str,
    commands: Iterable[Sequence[str]],
) -> None:
    """Lead the addresses that the job remembers to its present ones, and leave other programs alone.

    :param commands: those of the tree's processes.
    """
    assert tree_restore.launched is not None
    local_addresses: set[str] = set()
    with network_of(into):
        for interface_addresses in netns.addresses().values():
            local_addresses.update(interface_addresses)
    targets = remembered.usable_targets(addresses.former)
    entries = remembered.entries_for(targets, addresses.own, local_addresses, nat_has_ports=False)
    entries |= remembered.peer_entries(addresses.first)
    entries |= remembered.range_entries(addresses.first, ray_ports.worker_ports(commands))
    nat = False
    if entries:
        try:
            remembered.TreeAddresses(tree_restore.launched.init).update(entries)
        except remembered.UnavailableError as error:
            tree_restore.notes.append(remembered.limits_note(error))
            nat = _may_use_nat(into)
    with network_of(into):
        old_addresses.reset(nft_table, targets, nat=nat)
        try:
            reserved_ports.reserve(nft_table, old_addresses.single_ports(targets), local_addresses)
        except reserved_ports.NotReservedError as error:
            tree_restore.notes.append(str(error))
