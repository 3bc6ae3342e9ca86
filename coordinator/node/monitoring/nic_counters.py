"""The carrier and error counters of this node's NICs."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

from cw_snapshot.snapshot.native import tool

_PORT_ERRORS = ("symbol_error", "port_rcv_errors", "link_error_recovery", "local_link_integrity_errors")


class NicCounters(NamedTuple):
    name: str
    up: bool
    losses: int
    """How often the NIC has lost its carrier. Only differences between readings have a meaning."""
    errors: int


def interfaces(limit: timedelta, before: Collection[str] = ()) -> Iterator[NicCounters]:
    """Yield the counters of interfaces with an address, and of the physical ports of bonds and bridges.
    Bridges themselves are left out: their carrier comes and goes with containers.

    Not from /sys/class/net, which shows the network namespace of whoever mounted it.

    :param before: the interfaces of the last reading. They stay listed while they have no carrier:
        systemd-networkd and NetworkManager then remove their addresses.
    :raises OSError, subprocess.SubprocessError: ip failed.
    """
    command = [tool("ip"), "-json", "-details", "-statistics", "-statistics", "address"]
    process = subprocess.run(command, capture_output=True, check=True, timeout=limit.total_seconds())
    for link in json.loads(process.stdout.decode(errors="replace")):
        kind = link.get("linkinfo", {}).get("info_kind")
        has_address = any(address.get("scope") == "global" for address in link.get("addr_info", ()))
        up = "LOWER_UP" in link["flags"]
        carries_own_traffic = has_address and kind != "bridge"
        is_physical_port = kind is None and "master" in link
        has_lost_carrier = link["ifname"] in before and not up
        is_used = carries_own_traffic or is_physical_port or has_lost_carrier
        if not is_used or "UP" not in link["flags"]:
            continue
        stats = link.get("stats64")
        if stats:
            # A loss and its end are two changes. A loss that still lasts has made only one so far.
            changes = stats["tx"].get("carrier_changes", 0)
            losses = (changes if up else changes + 1) // 2
            yield NicCounters(link["ifname"], up, losses, stats["rx"]["errors"] + stats["tx"]["errors"])


def rdma_ports(folder: Path = Path("/sys/class/infiniband")) -> Iterator[NicCounters]:
    """Yield the counters of RDMA ports, named DEVICE:PORT (Documentation/ABI/stable/sysfs-class-infiniband in
    Linux).
    """
    for port in sorted(folder.glob("*/ports/*")):
        with suppress(OSError):
            yield NicCounters(
                f"{port.parents[1].name}:{port.name}",
                "ACTIVE" in (port / "state").read_text(),
                _counter(port, "link_downed"),
                sum(_counter(port, name) for name in _PORT_ERRORS),
            )


def _counter(port: Path, name: str) -> int:
    try:
        return int((port / "counters" / name).read_text())
    except (OSError, ValueError):  # virtual functions say "N/A (no PMA)"
        return 0
