"""The names and addresses of a new cluster's hosts: as typed, or from Slurm."""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.input_files import first_errors
from cw_snapshot.coordinator.schedulers import host_lists, slurm_client
from cw_snapshot.errors import CwError, ExitCode

Hosts = dict[str, str]
"""Each host's name, with the address or other name under which to reach it; "" if none was given."""

_NAME = re.compile(r"(?=.{1,253}$)\w[\w-]*(\.[\w-]+)*", re.ASCII)
_RESOLVED_AT_ONCE = 64


class HostListError(CwError):
    """{text!r} is not a list of hosts: {why}.

    Fix: write names and ranges, with addresses if you like: 'gpu[001-128],login1' or
    'gpu[1-8]=10.0.0.[11-18]'.
    """

    code = "host-list"
    exit_code = ExitCode.USAGE


class HostAddressError(CwError):
    """No address is known at which other nodes can reach {hosts}. Nothing was written.

    Fix: correct the name, or give its address: NAME=ADDRESS.
    """

    code = "host-address"
    exit_code = ExitCode.USAGE


def parse_hosts(lists: Iterable[str]) -> Hosts:
    """Parse lists whose elements are `NAMES` or `NAMES=ADDRESSES`; both sides may have ranges.

    :raises HostListError: one is malformed.
    """
    hosts: Hosts = {}
    for text in lists:
        try:
            for element in node_lists.split(text):
                for name, address in _pairs(element):
                    if address and hosts.get(name, "") not in ("", address):
                        raise ValueError(f"{name} has two addresses")
                    hosts[name] = address or hosts.get(name, "")
                if len(hosts) > node_lists.MAX_HOSTS:
                    raise ValueError(f"{node_lists.MAX_HOSTS} is the limit on hosts in a list")
        except ValueError as error:
            raise HostListError(text=text[:200], why=error) from error
    return hosts


def _pairs(element: str) -> Iterable[tuple[str, str]]:
    """Expand `NAMES` or `NAMES=ADDRESSES` into (name, address) pairs."""
    names_text, equals, addresses_text = element.partition("=")
    names = [_checked(name) for name in node_lists.expand(names_text)]
    if not equals:
        return [(name, "") for name in names]
    # Brackets around an IPv6 address are no range.
    unbracketed = addresses_text.removeprefix("[").removesuffix("]")
    if _is_ip(unbracketed):
        addresses_text = unbracketed
    addresses = [
        address if _is_ip(address) else _checked(address) for address in node_lists.expand(addresses_text)
    ]
    if len(addresses) != len(names):
        raise ValueError(f"{names_text} has {len(names)} name(s), but {addresses_text} has {len(addresses)}")
    return zip(names, addresses, strict=True)


def _checked(name: str) -> str:
    name = name.removesuffix(".")
    if not _NAME.fullmatch(name):
        port_hint = "; give the port with its own option" if re.search(r":[0-9]+$", name) else ""
        raise ValueError(f"{name[:80]!r} is not a host name{port_hint}")
    looks_like_ipv4 = re.fullmatch("[0-9.]+", name) and "." in name
    if looks_like_ipv4 and not _is_ip(name):
        raise ValueError(f"{name} is not an IP address")
    return name


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text  # a zone means nothing on another host


def slurm_hosts(partition: str | None) -> Hosts:
    """Return Slurm's nodes with their NodeAddr, also those that are down.

    :param partition: one or several, with commas; None for all.
    :raises SlurmRefusedError: sinfo failed, or lists no node.
    """
    what = f"list the nodes of partition {partition}" if partition else "list its nodes"
    selection = f"--partition={partition}" if partition else "--all"
    words = ("sinfo", "--Node", "--noheader", selection, "--Format=NodeList:|,NodeAddr:|")
    try:
        output = slurm_client.run(what, *words).stdout
    except slurm_client.SlurmRefusedError as error:
        error.fix = "run this where `sinfo` works, or name the hosts instead."
        raise
    rows = re.findall(r"(?m)^([^|\s]+)\|([^|\s]*)\|", output)
    if not rows:
        fix = "`sinfo --summarize` lists the partitions."
        raise slurm_client.SlurmRefusedError(what=what, fix=fix, evidence=["sinfo printed no node"])
    # Without a NodeAddr, sinfo repeats the name.
    return parse_hosts(
        name if address in (name, "", "(null)") else f"{name}={address}" for name, address in rows
    )


def resolve(hosts: Hosts, known: Mapping[str, str]) -> dict[str, str]:
    """Return each host's IP address. It is looked up once, here: a node's own name often means loopback on
    that node, and leases must not depend on a name server.

    :param known: the addresses chosen earlier, which hosts keep unless they are given another.
    :raises HostAddressError: lists all hosts without a usable address.
    """
    queries = {name: address or known.get(name, name) for name, address in hosts.items()}
    with ThreadPoolExecutor(_RESOLVED_AT_ONCE) as pool:
        lookups = dict(zip(queries, pool.map(_look_up, queries.values()), strict=True))
    failures = {name: why for name, (_, why) in lookups.items() if why}
    if failures:
        evidence = first_errors(f"{queries[name]}: {why}" for name, why in failures.items())
        raise HostAddressError(hosts=host_lists.compress(failures), evidence=evidence)
    return {name: address for name, (address, _) in lookups.items()}


def _look_up(host: str) -> tuple[str, str]:
    """Return a host's address, IPv4 if it has one, and why the host is unusable; the latter is "" if not."""
    if _is_ip(host):
        literal = ipaddress.ip_address(host)
        problem = "it stands for any address" if literal.is_unspecified else ""
        return str(literal), problem
    try:
        answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return "", getattr(error, "strerror", None) or str(error)
    addresses = [ipaddress.ip_address(socket_address[0]) for *_, socket_address in answers]
    usable = [address for address in addresses if not (address.is_loopback or address.is_link_local)]
    if usable:
        return str(min(usable, key=lambda address: address.version)), ""
    return "", f"on this machine the name resolves to {addresses[0]}, which is of no use to other nodes"


def with_port(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def split_port(endpoint: str) -> tuple[str, int]:
    host, _, port = endpoint.rpartition(":")
    return host.strip("[]"), int(port)
