"""Redirects a restored tree's new connections from the job's old addresses to its new ones."""

from __future__ import annotations

from cw_snapshot.coordinator.protocol.node_requests import AddressTables
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.network.translation import old_addresses, remembered, reserved_ports
from cw_snapshot.snapshot.restore.tree_restore import TreeRestore


def translate_addresses(tree_restore: TreeRestore, addresses: AddressTables, nft_table: str) -> None:
    """Lead the addresses that the job remembers to its present ones. Call it in the tree's network."""
    assert tree_restore.launched is not None
    local_addresses: set[str] = set()
    for interface_addresses in netns.addresses().values():
        local_addresses.update(interface_addresses)
    targets = remembered.usable_targets(addresses.former, set(addresses.peers.values()))
    entries = remembered.entries_for(targets, addresses.own, local_addresses)
    # The nftables table redirects all TCP, unless the addresses can be translated for this tree alone.
    all_tcp = True
    if entries:
        try:
            remembered.TreeAddresses(tree_restore.launched.init).update(entries)
            all_tcp = False
        except remembered.UnavailableError as error:
            tree_restore.notes.append(remembered.limits_note(error))
    old_addresses.reset(nft_table, targets, all_tcp=all_tcp)
    try:
        reserved_ports.reserve(nft_table, old_addresses.single_ports(targets), local_addresses)
    except reserved_ports.NotReservedError as error:
        tree_restore.notes.append(str(error))
