"""Keeps the nftables table of the addresses that a restored job had on its earlier nodes.

We can't rewrite MASTER_ADDR in an environment, or an address in a variable. So new connections to old
addresses are redirected. Established connections already use new addresses, because their images were
rewritten. A new address must never be translated, even if it was another node's old one.

`remembered.py` redirects them for the job alone, and the table only lists them for a later migration. Its NAT
would apply to every process of the network, so it has NAT only as a fallback, in a container's private
network. The tables of releases before 0.3.0 have NAT in any network, and stay until the job ends or moves.

Of TCP, only connections that begin with a SYN are redirected, although conntrack also treats one that it
first sees midstream as new. The reason: the socket of a killed rank keeps retransmitting to its dead peer. If
that were redirected, it would have the same addresses and ports as the restored connection.

In the table, the map `former` has the addresses that are redirected as a whole, and a single redirected port
has a rule of its own. The *dialled* address is the old one, which the job has asked for and its socket sees.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Literal

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.net import conntrack, nft
from cw_snapshot.snapshot.network.translation import reserved_ports
from cw_snapshot.snapshot.network.translation.route_records import Redirect

EXEMPT = 0x1E
"""The SO_MARK that exempts UDP datagrams from the NAT in an older release's table. The value is
low because common container network plugins use the higher bits.
"""
VIEW_CHAINS = {
    "as_dialled": "filter hook output priority -1",
    "as_sent": "filter hook output priority 1",
    "as_answered": "filter hook input priority -1",
}
"""The hook and priority of three nftables chains, by chain name. Around priority 0, they give packets that
NAT redirects the remote address that their socket sees, so that criu's rules for blocking a connection match
them (:func:`view_rules`).
"""
# -100 is the priority of destination nat; nft knows its name in prerouting only (nft(8)).
_CHAINS = {"output": "nat hook output priority -100", **VIEW_CHAINS}


class TranslationFailedError(CwError):
    """The nftables table that redirects the job's old addresses to its new addresses could not be created:
    {why}

    Fix: install nftables, and load the kernel modules nft_nat and nf_conntrack.
    """

    code = "translation-failed"
    exit_code = ExitCode.ABORTED


def view_rules(ip: str, dialled: Iterable[str]) -> dict[str, str]:
    """Return nft rules, by chain name, that undo our NAT for the filters at netfilter priority 0: there, a
    redirected packet has the old remote address that its socket sees.

    During a dump, criu drops a connection's packets at that priority, by the socket's addresses
    (criu/netfilter.c). Without these rules it would miss them, and a dumped socket would go on acknowledging
    data that is not in its image.

    :param ip: `ip` or `ip6`.
    :param dialled: the old addresses that are redirected.
    """
    return _view_rules(ip, f"{{ {', '.join(dialled)} }}")


def _view_rules(ip: str, nft_set: str) -> dict[str, str]:
    redirected = f"meta l4proto tcp ct status dnat ct original {ip} daddr {nft_set} ct direction"
    return {
        "as_dialled": f"{redirected} original {ip} daddr set ct original {ip} daddr",
        "as_sent": f"{redirected} original {ip} daddr set ct reply {ip} saddr",
        "as_answered": f"{redirected} reply {ip} saddr set ct original {ip} daddr",
    }


def port_rule(ip: str, port: Redirect) -> str:
    """Return the nft rule that redirects new connections for one port from a job's old address to its new
    one. For TCP it matches only a SYN, so a connection that conntrack first sees midstream is left alone.
    """
    match = "tcp flags & (syn | ack) == syn tcp" if port.kind == "tcp" else "udp"
    old = ipaddress.ip_address(port.address)
    new = ipaddress.ip_address(port.to)
    return f"{ip} daddr {old} {match} dport {port.port:d} dnat {ip} to {new}"


def single_ports(targets: Mapping[str, str]) -> list[Redirect]:
    """Return those of the `targets` of :func:`rules` that are for one port."""
    ports = ((target.split(), new) for target, new in targets.items() if " " in target)
    return [Redirect(kind, address, int(port), new) for (kind, address, port), new in ports]


def rules(
    name: str, targets: Mapping[str, str], *, nat: bool, present: Mapping[str, str] | None = None
) -> str:
    """Return the nft commands that make the table of a restored job's old addresses.
    With nothing to translate, they delete it.

    :param targets: the new address for each `ADDRESS`, or `KIND ADDRESS PORT`, which takes precedence.
    :param nat: whether the table redirects them, for every process of the network. Otherwise it lists them.
    :param present: what :func:`read_map` has found. Only the elements that differ from it are written.
    """
    lines = []
    ports = single_ports(targets)
    for ip, version in (("ip", 4), ("ip6", 6)):
        table = f"{ip} {name}"
        wanted = _whole_addresses(targets, version)
        before = _whole_addresses(present or {}, version)
        port_redirects = [port for port in ports if port.port and (":" in port.address) == (version == 6)]
        # Update the existing table if it has a map and keeps one. Otherwise start anew.
        if before and wanted:
            lines += [f"flush chain {table} {chain}" for chain in _CHAINS]
            lines += _element_changes(table, before, wanted)
        else:
            lines += [f"add table {table}", f"delete table {table}"]
            if not wanted and not port_redirects:
                continue
            lines += _empty_table(table, f"ipv{version}_addr")
            lines += _additions(table, wanted)
        lines += [f"add rule {table} {rule}" for rule in _chain_rules(ip, port_redirects, nat=nat)]
    return "\n".join(lines) + "\n"


def _whole_addresses(targets: Mapping[str, str], version: int) -> dict[str, str]:
    """Return those of the `targets` that are for a whole address of this IP version, and not for one port."""
    return {old: new for old, new in targets.items() if " " not in old and (":" in old) == (version == 6)}


def _empty_table(table: str, address_type: str) -> list[str]:
    return [
        f"add table {table}",
        f"add map {table} former {{ type {address_type} : {address_type} ; }}",
        f"add set {table} dialled {{ type {address_type} ; }}",  # the map's keys; older nft can't match those
        *(f"add chain {table} {chain} {{ type {hook} ; }}" for chain, hook in _CHAINS.items()),
    ]


def _chain_rules(ip: str, port_redirects: Sequence[Redirect], *, nat: bool) -> Iterator[str]:
    """Yield each rule of the table, after the name of its chain."""
    if nat:
        yield "output tcp flags & (syn | ack) != syn return"
        yield from (f"output {port_rule(ip, port)}" for port in port_redirects)
        yield f"output dnat to {ip} daddr map @former"
    # Also without NAT: the table that this one replaces may have redirected connections that are still open.
    yield from map(" ".join, _view_rules(ip, "@dialled").items())
    if port_redirects:
        yield from map(" ".join, view_rules(ip, sorted({port.address for port in port_redirects})).items())


def _element_changes(table: str, before: Mapping[str, str], wanted: Mapping[str, str]) -> list[str]:
    """Return the commands that turn one map into another. Each tree of a node applies them, so they also
    work on their own result.
    """
    # nft fails to delete an element that is not there, so those that are to go are added first.
    lines = _additions(table, {old: new for old, new in before.items() if old not in wanted})
    stale = ", ".join(old for old, new in before.items() if wanted.get(old) != new)
    if stale:
        lines += [f"delete element {table} {part} {{ {stale} }}" for part in ("former", "dialled")]
    return lines + _additions(table, {old: new for old, new in wanted.items() if before.get(old) != new})


def _additions(table: str, elements: Mapping[str, str]) -> list[str]:
    if not elements:
        return []
    for address in {*elements, *elements.values()}:  # they come from a snapshot, and nft runs as root
        ipaddress.ip_address(address)
    pairs = ", ".join(f"{old} : {new}" for old, new in elements.items())
    keys = ", ".join(elements)
    return [f"add element {table} former {{ {pairs} }}", f"add element {table} dialled {{ {keys} }}"]


_PREFIX = "cw-snapshot-"
_REDIRECTION = re.compile(r"daddr (\S+) .*dnat (?:ip6? )?to (\S+)")
"""The old and the new address in a rule, as nft lists it. Older releases have a rule for each address."""
_ELEMENT = re.compile(r"\s([0-9a-f.:]+) : ([0-9a-f.:]+)")


def table_name(job: str) -> str:
    """Return the name of the nftables table that redirects a job's old addresses, which its trees on a node
    share. It is valid for nft and unique to the job.
    """
    return _PREFIX + job.encode().hex()


def jobs_with_tables() -> list[str]:
    """Return the names of the jobs whose old addresses an nftables table redirects in our network
    namespace.
    """
    names = {name for _, name in nft.tables() if name.startswith(_PREFIX)}
    jobs = []
    for name in sorted(names):
        with suppress(ValueError):
            jobs.append(bytes.fromhex(name.removeprefix(_PREFIX)).decode())
    return jobs


def read_map(name: str) -> dict[str, str]:
    """Return the addresses that a table redirects as a whole; none if an older release has made it."""
    listing = "".join(nft.map_listing(family, name, "former") for family in ("ip", "ip6"))
    return dict(_ELEMENT.findall(listing))


def update(name: str, present: Mapping[str, str], former: Mapping[str, str], *, nat: bool) -> None:
    """Like :func:`install` for whole addresses, but write only those that differ from `present`."""
    try:
        nft.apply(rules(name, former, nat=nat, present=present))
    except nft.NftError:  # somebody has changed the table since it was read
        install(name, former, nat=nat)


def install(name: str, targets: Mapping[str, str], *, nat: bool) -> None:
    """Create the nftables table of a restored job's old addresses in our network namespace,
    atomically replacing one from an earlier restore.

    :raises TranslationFailedError: it was not made, or does not apply to all UDP flows.
    """
    try:
        nft.apply(rules(name, targets, nat=nat))
        udp_targets = (words for words in map(str.split, targets) if words[0] == "udp")
        conntrack.forget_datagrams({(address, int(port)) for _, address, port in udp_targets})
    except (nft.NftError, conntrack.ConntrackError) as error:
        raise TranslationFailedError(why=error) from error


def reset(name: str, targets: Mapping[str, str], *, nat: bool) -> None:
    """Like :func:`install`, for when the trees that used the present table have ended. Also forget the TCP
    connections that it has redirected and the new one would not.

    The kernel tracks a connection to a dead node for minutes or days. A new one that happened to get the same
    source port would inherit its NAT, and go to that node.
    """
    try:
        families = [family for family, table in nft.list_tables() if table == name]
    except nft.NftError as error:
        raise TranslationFailedError(why=error) from error
    if not families and not targets:  # each run of nft takes some 10 ms, and a restore's trees wait for it
        return
    listing = "".join(nft.chain_rules(family, name, "output") for family in families)
    before = {*_REDIRECTION.findall(listing), *read_map(name).items()} if listing else set()
    install(name, targets, nat=nat)
    if before:
        with suppress(conntrack.ConntrackError):  # only a rare connection is at stake
            tracked = conntrack.flows(socket.IPPROTO_TCP)
            conntrack.forget(_no_longer_redirected(tracked, before, targets if nat else {}))


def _no_longer_redirected(
    tracked: Iterable[tuple[conntrack.Endpoints, conntrack.Endpoints]],
    before: set[tuple[str, str]],
    targets: Mapping[str, str],
) -> Iterator[conntrack.Endpoints]:
    """Yield the connections that the old table has led to another address than `targets` would.

    :param before: each address that the old table redirected, and where to.
    """
    for ends, (reply_source, *_) in tracked:
        _, _, remote, port = ends
        dialled = str(remote)
        reached = str(reply_source)
        new_target = targets.get(f"tcp {dialled} {port}", targets.get(dialled))
        if (dialled, reached) in before and new_target != reached:
            yield ends


def remove(name: str) -> None:
    """Delete the nftables table that redirects a job's old addresses, if there is one."""
    reset(name, {}, nat=False)
    reserved_ports.release_unused()


def exempt_port(port: int, kind: Literal["tcp", "udp"] = "tcp") -> None:
    """Exempt a port from the NAT in the tables that an older release has left on this node. Call it before
    dialling another node's agent or worker: that node's address may be one that a restored job once had.
    """
    for family, name in nft.tables():
        if name.startswith(_PREFIX):
            # The first NAT chain that binds a connection wins, even if it changes nothing.
            chain = f"{family} {name} spare_{kind}{port:d}"
            with suppress(nft.NftError):  # the job has just ended
                nft.apply(
                    f"add chain {chain} {{ type nat hook output priority -105 ; }}\nflush chain {chain}\n"
                    f"add rule {chain} {kind} dport {port:d} dnat to {family} daddr\n"
                )
