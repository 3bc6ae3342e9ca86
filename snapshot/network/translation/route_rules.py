"""Generates the nftables rules that translate a tree's addresses after a migration
(docs/internals/routes.md). No I/O.

The input is a `RouteRecord` (route_records.py). Each of its parts gets its own rules:

- `flows`: open connections, each with its `wire` address, where the peer really is. The chain `leave` writes
  that into outgoing packets. `arrive`, or `late` after routing, puts the old one back into incoming packets.
- `aliases`: UDP ports that have moved. The same chains translate them.
- `redirects`: moved ports to which NAT leads new connections, in the chain `dial`.
- `fenced`: connections whose peer is migrating now. The chain `fence` drops their incoming packets.

At netfilter priority 0, where criu and we drop a paused job's packets, every packet has the addresses that
its socket sees.

A packet must be translated only once, although several tables may list its connection, and one connection's
new address may be another's old one. So the first table that translates a packet marks it, the others skip
marked packets, and the mark is cleared one priority later, in `left` or `arrived`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from cw_snapshot.snapshot.network.translation import old_addresses
from cw_snapshot.snapshot.network.translation.route_records import Flow, Redirect, RouteRecord

# We use the upper 12 bits of a packet's mark.
_DONE = "0xc7600000"
"""The mark of a packet that has been translated."""
_LATE = "0xc7700000"
"""The mark of a packet whose source address is to be translated after routing."""
_MARK_IS = "meta mark & 0xfff00000 =="
_SKIP_MARKED = f"meta mark & 0xffe00000 == {_DONE} accept"  # this mask matches _LATE too
_CLEAR = "meta mark set meta mark & 0x000fffff"
_SET_DONE = f"{_CLEAR} | {_DONE}"
_SET_LATE = f"{_CLEAR} | {_LATE}"
_CHAINS = {
    "untrack": ("filter hook output priority -310", ""),
    "leave": ("route hook output priority 310", _SKIP_MARKED),
    "left": ("route hook output priority 311", f"{_MARK_IS} {_DONE} {_CLEAR}"),
    "fence": ("filter hook prerouting priority -311", ""),
    "arrive": ("filter hook prerouting priority -310", _SKIP_MARKED),
    "arrived": ("filter hook prerouting priority -309", f"{_MARK_IS} {_DONE} {_CLEAR}"),
    "late": ("filter hook input priority -310", ""),
    "dial": ("nat hook output priority -110", ""),
    **{name: (hook, "") for name, hook in old_addresses.VIEW_CHAINS.items()},
}
"""For each chain of a tree's nftables table for address translation, by name: its type, hook and priority,
and the rule that it begins with ("" if none).
"""

_Key = tuple[str | int, ...]
"""The key of an nft set or map: addresses and ports, alternating."""


def _key_of(flow: Flow) -> _Key:
    return flow.local, flow.local_port, flow.remote, flow.remote_port


def removal(name: str, *, owned: bool = False) -> str:
    """Return the nft commands that delete a table if it exists."""
    return f"add table inet {name}{' { flags owner ; }' if owned else ''}\ndelete table inet {name}\n"


def rules(name: str, record: RouteRecord, *, owned: bool = False) -> str:
    """Return the nft commands that recreate a tree's address translation table from its record, or delete the
    table if there is nothing to translate.

    :param owned: only the process that applies them can change or flush it (Linux 5.12, nft 0.9.9).
    """
    if record.empty:
        return removal(name, owned=owned)
    lines = ["flags owner"] if owned else []
    chains: dict[str, list[str]] = defaultdict(list)
    for version in (4, 6):
        family = _FamilyRules(version, record, chains)
        family.add_all()
        lines += family.sets
    for chain, chain_rules in chains.items():
        hook, first_rule = _CHAINS[chain]
        lines += [f"chain {chain} {{ type {hook}", first_rule, *chain_rules, "}"]
    return removal(name, owned=owned) + "\n".join([f"table inet {name} {{", *lines, "}\n"])


def probe_rules(name: str) -> str:
    """Return nft commands that create a sample address translation table and delete it again. They load the
    kernel modules that a real table needs, or fail if those are missing.
    """
    # These addresses are reserved for examples (RFC 5737).
    old = "192.0.2.1"
    new = "192.0.2.2"
    record = RouteRecord(((Flow("tcp", old, 1, old, 1), new),), redirects=(Redirect("tcp", old, 1, new),))
    return rules(name, record) + f"delete table inet {name}\n"


class _FamilyRules:
    """Builds the IPv4 or the IPv6 part of a tree's nftables table for address translation: it collects the
    declarations of sets and maps in `sets`, and appends the rules to `chains`, by chain name.
    """

    def __init__(self, version: int, record: RouteRecord, chains: dict[str, list[str]]) -> None:
        self._version = version
        self._record = record
        self._chains = chains
        self._ip = "ip" if version == 4 else "ip6"
        self.sets: list[str] = []

    def add_all(self) -> None:
        self._add_fence()
        self._add_connections("tcp", "conns")  # native/criu_cow/base/connections.h knows this name
        self._add_connections("udp", "datagrams")
        self._add_redirects()
        self._add_aliases()

    def _add_fence(self) -> None:
        # The address that the socket sees is fenced too: a reset from there would reach the socket.
        fenced = [
            flow.to(address)
            for flow, old, new in self._record.fenced
            for address in (old, new, flow.remote)
            if self._in_family(address)
        ]
        if fenced:
            reference = self._declare("fenced", {_key_of(flow): "" for flow in fenced})
            self._chains["fence"].append(f"{self._incoming_fields('tcp')} {reference} drop")

    def _add_aliases(self) -> None:
        aliases = [alias for alias in self._record.aliases if self._in_family(alias.to)]
        if aliases:
            self._translate_outgoing(
                "aliases",
                f"{self._ip} daddr . udp dport",
                {(alias.address, alias.port): alias.to for alias in aliases},
            )
            self._translate_incoming(
                "aliases",
                f"{self._ip} saddr . udp sport",
                (((alias.to, alias.port), alias.address) for alias in aliases),
            )

    def _in_family(self, address: str) -> bool:
        return (":" in address) == (self._version == 6)

    def _incoming_fields(self, kind: str) -> str:
        return f"{self._ip} daddr . {kind} dport . {self._ip} saddr . {kind} sport"

    def _declare(self, name: str, elements: Mapping[_Key, str]) -> str:
        """Declare an nft map with these elements, or an nft set if their values are empty. Returns the
        `@name` by which rules refer to it.
        """
        address_type = f"ipv{self._version}_addr"
        first_key, first_value = next(iter(elements.items()))
        key_type = " . ".join([address_type, "inet_service"] * (len(first_key) // 2))
        kind = "map" if first_value else "set"
        element_type = f"{key_type} : {address_type}" if first_value else key_type

        texts = []
        for key, address in elements.items():
            key_text = " . ".join(map(str, key))
            texts.append(f"{key_text} : {address}" if address else key_text)

        name += str(self._version)
        self.sets.append(f"{kind} {name} {{ type {element_type} ; elements = {{ {', '.join(texts)} }} ; }}")
        return f"@{name}"

    def _add_connections(self, kind: str, name: str) -> None:
        flows = [
            (flow, wire) for flow, wire in self._record.flows if flow.kind == kind and self._in_family(wire)
        ]
        if flows:
            fields = f"{self._ip} saddr . {kind} sport . {self._ip} daddr . {kind} dport"
            reference = self._declare(name, {_key_of(flow): "" for flow, _ in flows})
            self._chains["untrack"].append(f"{fields} {reference} notrack")
            self._translate_outgoing(name, fields, {_key_of(flow): wire for flow, wire in flows})
            socket_addresses = ((_key_of(flow.to(wire)), flow.remote) for flow, wire in flows)
            self._translate_incoming(name, self._incoming_fields(kind), socket_addresses, "notrack")

    def _translate_outgoing(self, name: str, fields: str, wires: Mapping[_Key, str]) -> None:
        """Add the rule that gives outgoing packets their real destination.

        :param fields: the nft expression of the packet's fields that are looked up in `wires`.
        """
        reference = self._declare(f"{name}_out", wires)
        self._chains["leave"].append(f"{self._ip} daddr set {fields} map {reference} {_SET_DONE} accept")
        # The chain must exist for its first rule, which clears the mark.
        self._chains.setdefault("left", [])

    def _translate_incoming(
        self, name: str, fields: str, socket_addresses: Iterable[tuple[_Key, str]], extra_statement: str = ""
    ) -> None:
        """Add the rules that give incoming packets the source address which their socket expects.

        :param socket_addresses: that address, for each value that `fields` have on the wire.
        """
        sources = dict(socket_addresses)
        # Routing drops a packet whose source is one of our own addresses, so those get theirs afterwards.
        after_routing = {key: source for key, source in sources.items() if source in self._record.here}
        before_routing = {key: source for key, source in sources.items() if key not in after_routing}
        rewrite = f"{self._ip} saddr set {fields} map"
        if before_routing:
            reference = self._declare(f"{name}_in", before_routing)
            self._chains["arrive"].append(f"{rewrite} {reference} {extra_statement} {_SET_DONE} accept")
            self._chains.setdefault("arrived", [])
        if after_routing:
            # Conntrack would cache a checksum that nft then gets wrong for IPv6, and UDP trusts the cache
            # (net/ipv6/ip6_checksum.c, udp6_csum_init).
            extra_statement = "notrack" if self._version == 6 else extra_statement
            reference = self._declare(f"{name}_ours", dict.fromkeys(after_routing, ""))
            self._chains["arrive"].append(f"{fields} {reference} {extra_statement} {_SET_LATE} accept")
            reference = self._declare(f"{name}_late", after_routing)
            self._chains["late"].append(f"{_MARK_IS} {_LATE} {rewrite} {reference} {_CLEAR}")

    def _bypass_local_aliases(self) -> list[Redirect]:
        """Return the redirects, each led past any alias on this node. Add a rule that exempts the replies."""
        record = self._record
        redirects = [redirect for redirect in record.redirects if self._in_family(redirect.to)]
        # On loopback a packet is tracked only as it leaves, so NAT can't be undone on top of an alias.
        local_aliases = {
            (alias.kind, alias.address, alias.port): alias.to
            for alias in record.aliases
            if alias.to in record.here
        }
        direct_addresses = set()
        for index, redirect in enumerate(redirects):
            target = (redirect.kind, redirect.to, redirect.port)
            if target in local_aliases:
                direct_addresses.add(redirect.address)
                redirects[index] = redirect._replace(to=local_aliases[target])
        direct = ", ".join(sorted(direct_addresses))
        if direct:
            self._chains["arrive"].append(f'iifname "lo" ct original {self._ip} daddr {{ {direct} }} accept')
        return redirects

    def _add_redirects(self) -> None:
        """Add the NAT rules for new connections to ports that have moved."""
        redirects = self._bypass_local_aliases()
        # Aliases need connection tracking too: it reassembles fragments, which have no ports.
        former_addresses = {redirect.address for redirect in (*redirects, *self._record.aliases)}
        former_addresses.update(self._record.retired)
        dialled = sorted(filter(self._in_family, former_addresses))
        if dialled:
            # Even an empty chain keeps the kernel translating connections that were redirected earlier.
            self._chains["dial"] += [old_addresses.port_rule(self._ip, redirect) for redirect in redirects]
            for chain, rule in old_addresses.view_rules(self._ip, dialled).items():
                self._chains[chain].append(rule)
