"""Choose the network paths over which a source sends its pages to its destination. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.coordinator.cluster.jobs import job_addresses
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.errors import CwError, ExitCode


class NoLinkInterfaceError(CwError):
    """Node {node} has no address on an interface named {interface}; it has {interfaces}.

    Fix: name one of these with --interface.
    """

    code = "no-link-interface"
    exit_code = ExitCode.REFUSED


def link_paths(
    node: str, source: wire.NodeFacts, destination: wire.NodeFacts, chosen: Sequence[str]
) -> dict[str, str]:
    """Return the addresses from which the source `node` sends pages, each with the destination's address on
    the interface of that name, or "".

    Unless interfaces are `chosen`, the source's first interface is used, and all that both nodes have.
    """
    source_addresses = _address_by_interface(source)
    destination_addresses = _address_by_interface(destination)
    missing = [name for name in chosen if name not in source_addresses]
    if missing:
        raise NoLinkInterfaceError(
            node=node, interface=missing[0], interfaces=", ".join(source_addresses) or "none"
        )

    interfaces = list(chosen)
    if not interfaces:
        interfaces.append(job_addresses(node, source, None)[0])
        for name, address in source_addresses.items():
            if name not in destination_addresses or name.startswith("mgmt"):
                continue
            # An address that both nodes have, such as a container bridge's, does not lead to the other node.
            if address not in destination_addresses.values():
                interfaces.append(name)

    paths = {}
    for name in interfaces:
        source_address = source_addresses[name]
        destination_address = destination_addresses.get(name, "")
        is_same_family = (":" in source_address) == (":" in destination_address)
        paths[source_address] = destination_address if is_same_family else ""
    return paths


def _address_by_interface(facts: wire.NodeFacts) -> dict[str, str]:
    """Return one address for each of a node's interfaces that has any. IPv4 is preferred."""
    return {
        interface.name: min(interface.addresses, key=lambda address: ":" in address)
        for interface in facts.interfaces
        if interface.addresses
    }
