"""Redirects the new connections that a restored job makes to the addresses of the nodes that it ran on
before.

We can't rewrite MASTER_ADDR in an environment, or an address in a variable. So an nftables table on the job's
node redirects old addresses to new ones. Established connections already use new addresses, because their
images were rewritten. A new address must never be translated, even if it was another node's old one.

Of TCP, only connections that begin with a SYN are redirected, although conntrack also treats one that it
first sees midstream as new. The reason: the socket of a killed rank keeps retransmitting to its dead peer. If
that were redirected, it would have the same addresses and ports as the restored connection.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Literal

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.net import conntrack, nft
from cw_snapshot.snapshot.network.translation import reserved_ports
from cw_snapshot.snapshot.network.translation.route_records import Redirect

EXEMPT = 0x1E
"""The SO_MARK that exempts UDP datagrams from our redirection of a restored job's old addresses. The value is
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
    ours = f"meta l4proto tcp ct status dnat ct original {ip} daddr {{ {', '.join(dialled)} }} ct direction"
    return {
        "as_dialled": f"{ours} original {ip} daddr set ct original {ip} daddr",
        "as_sent": f"{ours} original {ip} daddr set ct reply {ip} saddr",
        "as_answered": f"{ours} reply {ip} saddr set ct original {ip} daddr",
    }


def port_rule(ip: str, port: Redirect) -> str:
    """Return the nft rule that redirects new connections for one port from a job's old address to its new
    one. For TCP it matches only a SYN, so a connection that conntrack first sees midstream is left alone.
    """
    match = "tcp flags & (syn | ack) == syn tcp" if port.kind == "tcp" else "udp"
    old, new = ipaddress.ip_address(port.address), ipaddress.ip_address(port.to)
    return f"{ip} daddr {old} {match} dport {port.port:d} dnat {ip} to {new}"


def single_ports(targets: Mapping[str, str]) -> list[Redirect]:
    """Return those of the `targets` of :func:`rules` that are for one port."""
    ports = ((target.split(), new) for target, new in targets.items() if " " in target)
    return [Redirect(kind, address, int(port), new) for (kind, address, port), new in ports]


def rules(name: str, targets: Mapping[str, str], *, all_tcp: bool = True) -> str:
    """Return the nft commands that recreate the table that redirects a restored job's old addresses to its
    new ones. With nothing to translate, they delete it.

    :param targets: the new address for each `ADDRESS`, or `KIND ADDRESS PORT`, which takes precedence.
    :param all_tcp: False if `remembered.py` leads the job's TCP connections to an `ADDRESS`, so that those of
        other processes can be left alone.
    """
    lines = []
    pairs = [
        (ipaddress.ip_address(old), ipaddress.ip_address(new))
        for old, new in targets.items()
        if " " not in old
    ]
    ports = single_ports(targets)
    for ip, version in (("ip", 4), ("ip6", 6)):
        table = f"{ip} {name}"
        lines += [f"add table {table}", f"delete table {table}"]
        found = {old: new for old, new in pairs if old.version == version}
        single = [one for one in ports if one.port and ipaddress.ip_address(one.address).version == version]
        if not found and not single:
            continue
        lines.append(f"add table {table}")
        # The priority of destination nat; nft knows its name in prerouting only (nft(8)).
        lines.append(f"add chain {table} output {{ type nat hook output priority -100 ; policy accept ; }}")
        lines.append(f"add rule {table} output meta l4proto udp meta mark {EXEMPT} return")
        lines.append(f"add rule {table} output tcp flags & (syn | ack) != syn return")
        lines += [f"add rule {table} output {port_rule(ip, port)}" for port in single]
        if not all_tcp:
            lines.append(f"add rule {table} output meta l4proto tcp return")
        lines += [
            f"add rule {table} output {ip} daddr {old} dnat to {new}"
            for old, new in sorted(found.items(), key=lambda item: int(item[0]))
        ]
        for chain, rule in view_rules(ip, sorted({*map(str, found), *(p.address for p in single)})).items():
            lines.append(f"add chain {table} {chain} {{ type {VIEW_CHAINS[chain]} ; }}")
            lines.append(f"add rule {table} {chain} {rule}")
    return "\n".join(lines) + "\n"


_PREFIX = "cw-snapshot-"
_REDIRECTION = re.compile(r"daddr (\S+) .*dnat (?:ip6? )?to (\S+)")
"""The old and the new address in one of those rules, as nft lists it."""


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
    found = []
    for name in sorted(names):
        with suppress(ValueError):
            found.append(bytes.fromhex(name.removeprefix(_PREFIX)).decode())
    return found


def install(name: str, targets: Mapping[str, str], *, all_tcp: bool = True) -> None:
    """Create the nftables table that redirects a restored job's old addresses in our network namespace,
    atomically replacing one from an earlier restore.

    :raises TranslationFailedError: it was not made, or does not apply to all UDP flows.
    """
    try:
        nft.apply(rules(name, targets, all_tcp=all_tcp))
        conntrack.forget_datagrams({(w[1], int(w[2])) for w in map(str.split, targets) if w[0] == "udp"})
    except (nft.NftError, conntrack.ConntrackError) as error:
        raise TranslationFailedError(why=error) from error


def reset(name: str, targets: Mapping[str, str], *, all_tcp: bool = True) -> None:
    """Like :func:`install`, for when the trees that used the present table have ended. Also forget the TCP
    connections that it has redirected and the new one would not.

    The kernel tracks a connection to a dead node for minutes or days. A new one that happened to get the same
    source port would inherit its NAT, and go to that node.
    """
    listed = "".join(nft.chain_rules(family, name, "output") for family in ("ip", "ip6"))
    install(name, targets, all_tcp=all_tcp)
    if before := set(_REDIRECTION.findall(listed)):
        with suppress(conntrack.ConntrackError):  # only a rare connection is at stake
            conntrack.forget(
                ends
                for ends, (real, *_) in conntrack.flows(socket.IPPROTO_TCP)
                if (dialled := str(ends[2]), str(real)) in before
                and targets.get(f"tcp {dialled} {ends[3]}", targets.get(dialled)) != str(real)
            )


def remove(name: str) -> None:
    """Delete the nftables table that redirects a job's old addresses, if there is one."""
    reset(name, {})
    reserved_ports.release_unused()


def exempt_port(port: int, kind: Literal["tcp", "udp"] = "tcp") -> None:
    """Exempt a port from the redirection of every job's old addresses on this node. Call it before dialling
    another node's agent or worker: that node's address may be one that a restored job once had.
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
