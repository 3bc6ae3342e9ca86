"""Marks the NICs that our net plugin must not use (docs/internals/net-plugin.md).

A mark is an alternative name of the loopback interface, so it belongs to a network namespace and not to a
process. Containers see it without a mount, only an administrator can set it, the kernel announces each
change to the plugins, and neither a snapshot nor a reboot keeps it.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.net import netlink

_PREFIX = b"cwsnap-disabled-"
"""native/nccl_net/nics.cc has the same."""
# linux/rtnetlink.h and linux/if_link.h
_GET_LINK = 18
_NEW_PROPERTY = 108
_DELETE_PROPERTY = 109
_PROPERTIES = 52
_ALTERNATIVE_NAME = 53
_LOOPBACK = struct.pack("=BxHiII", socket.AF_UNSPEC, 0, 1, 0, 0)
"""struct ifinfomsg for the interface with index 1, which is the loopback in every network namespace."""


class NicMarkError(CwError):
    """{nic} could not be disabled or enabled for the NCCL net plugin, because the kernel refused to record
    the change: {why}

    Fix: run the command with CAP_NET_ADMIN, on Linux 5.5 or newer.
    """

    code = "nic-mark"
    exit_code = ExitCode.REFUSED


def marked() -> set[str]:
    """Return the names of the disabled NICs of this thread's network namespace."""
    with _route_socket() as link:
        answer = next(netlink.request(link, _GET_LINK, netlink.REQUEST, _LOOPBACK))
    rest = netlink.attributes(answer[len(_LOOPBACK) :]).get(_PROPERTIES, b"")
    names = []
    # The names are attributes of one type, so netlink.attributes() would keep only the last.
    while rest:
        length, _ = netlink.ATTRIBUTE.unpack_from(rest)
        names.append(rest[netlink.ATTRIBUTE.size : length].rstrip(b"\0"))
        rest = rest[length + -length % 4 :]
    return {name[len(_PREFIX) :].decode(errors="replace") for name in names if name.startswith(_PREFIX)}


def mark(nic: str, *, disabled: bool) -> None:
    """Set or remove a NIC's mark in this thread's network namespace. It may be so already.

    :raises NicMarkError: the kernel refuses.
    """
    name = _attribute(_ALTERNATIVE_NAME, _PREFIX + nic.encode() + b"\0")
    body = _LOOPBACK + _attribute(_PROPERTIES | netlink.NESTED, name)
    kind = _NEW_PROPERTY if disabled else _DELETE_PROPERTY
    try:
        with _route_socket() as link:
            list(netlink.request(link, kind, netlink.REQUEST_WITH_ACK, body))
    except OSError as error:
        if error.errno != (errno.EEXIST if disabled else errno.ENOENT):
            raise NicMarkError(nic=nic, why=errno.errorcode.get(error.errno or 0, error)) from error


def rails() -> dict[str, list[str]]:
    """Return this machine's RDMA ports under the plugin's names, each with its network interfaces."""
    interfaces_by_port = {}
    for port in sorted(_classes().glob("infiniband/*/ports/*")):
        device = port.parents[1]
        interfaces = []
        for interface in sorted(device.glob("device/net/*")):
            with suppress(OSError, ValueError):
                # dev_port counts from 0, and RDMA ports from 1.
                if int((interface / "dev_port").read_text()) + 1 == int(port.name):
                    interfaces.append(interface.name)
        interfaces_by_port[f"{device.name}:{port.name}".removesuffix(":1")] = interfaces
    return interfaces_by_port


def device_files(names: Collection[str]) -> set[str]:
    """Return the files through which a process uses the RDMA ports among `names`."""
    devices = {name.partition(":")[0] for name in names}
    paths = set()
    for file in _classes().glob("infiniband_verbs/uverbs*/ibdev"):
        with suppress(OSError):
            if file.read_text().strip() in devices:
                paths.add(f"/dev/infiniband/{file.parent.name}")
    return paths


def _classes() -> Path:
    return Path(os.environ.get("SYSFS_PATH", "/sys"), "class")  # as libibverbs


def _route_socket() -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)


def _attribute(kind: int, payload: bytes) -> bytes:
    head = netlink.ATTRIBUTE.pack(netlink.ATTRIBUTE.size + len(payload), kind)
    return head + payload + bytes(-len(payload) % 4)
