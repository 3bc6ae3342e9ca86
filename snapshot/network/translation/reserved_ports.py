"""Keeps the kernel from giving a redirected port of this node to a new socket (docs/internals/routes.md).

When a tree gets a node that another tree has left, some ports of that node's address still lead to the tree
that has left. A listener that the kernel happened to give such a port would never be reached, and NCCL opens
many after each take. So those ports are listed in `net.ipv4.ip_local_reserved_ports`, which covers TCP and
UDP over both versions of IP.

Invariant: a port that somebody else had reserved before us stays reserved. For that, a file (the *record*)
lists the ports that each of our nftables tables needs, and those that we have added to the setting.
"""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypedDict

from cw_snapshot.snapshot.kernel.id_lists import parse_id_list
from cw_snapshot.snapshot.kernel.net import nft
from cw_snapshot.snapshot.native import tool
from cw_snapshot.snapshot.network.translation.route_records import RECORDS_FOLDER, Redirect

_SETTING = Path("/proc/sys/net/ipv4/ip_local_reserved_ports")
"""It belongs to the network namespace of the thread that opens it."""


class _ReservedPortsJson(TypedDict):
    tables: dict[str, list[int]]
    added: list[int]


class NotReservedError(Exception):
    """Redirected ports could not be reserved. The text says what that risks, why, and what to do."""


def reserve(table: str, redirects: Iterable[Redirect], here: Collection[str]) -> None:
    """Reserve the ports of this node that an nftables table redirects, instead of those that were reserved
    for that table before. Call it once the table is installed.

    :param here: this node's addresses.
    :raises NotReservedError: the kernel may still give one of these ports to a new socket.
    """
    ports = {redirect.port for redirect in redirects if redirect.port and redirect.address in here}
    # Most jobs never return to a node, and this runs in a migration's pause.
    if not ports and not _record_path().exists():
        return
    try:
        with _locked():
            by_table, added = _read()
            _change(by_table | {table: sorted(ports)}, added)
    except OSError as error:
        # Without ports, the failure only leaves earlier ones reserved.
        if ports:
            raise NotReservedError(
                "a new listener, such as NCCL's after a take, "
                "may get a port that is redirected to another node: "
                f"{error}. Add {_format(ports).strip()} to this node's net.ipv4.ip_local_reserved_ports"
            ) from error


def release_unused() -> None:
    """Release the ports of tables that are gone. After a failure they stay reserved, which harms nothing."""
    if not _record_path().exists():
        return
    with suppress(OSError, nft.NftError), _locked():
        by_table, added = _read()
        # A tree has two equal tables, NAME and NAME-held (route_holder.py). Either one keeps its ports.
        installed = {name.removesuffix("-held") for _, name in nft.list_tables()}
        remaining_tables = {table: ports for table, ports in by_table.items() if table in installed}
        if remaining_tables != by_table or not remaining_tables:
            _change(remaining_tables, added)


def _change(by_table: dict[str, list[int]], added: set[int]) -> None:
    """Reserve exactly the ports of these tables, beside those of others.

    :param added: the ports that we have reserved until now.
    """
    tables_with_ports = {table: ports for table, ports in by_table.items() if ports}
    our_ports = {port for ports in tables_with_ports.values() for port in ports}
    reserved = set(parse_id_list(_SETTING.read_text()))
    others_ports = reserved - added
    if our_ports | others_ports != reserved:
        # If we are killed after the next two lines, the record must name every port that we have added.
        _store(tables_with_ports, (reserved | our_ports) - others_ports)
        _write_setting(_format(our_ports | others_ports))
    if tables_with_ports:
        _store(tables_with_ports, our_ports - others_ports)
    else:
        _record_path().unlink(missing_ok=True)


def _write_setting(text: str) -> None:
    if not os.statvfs(_SETTING).f_flag & os.ST_RDONLY:
        _SETTING.write_text(text)
        return
    # An agent's container has /proc/sys read-only, but may mount a /proc of its own.
    command = [tool("unshare"), "--mount-proc", "--", "tee", str(_SETTING)]
    process = subprocess.run(
        command, input=text, capture_output=True, text=True, errors="replace", check=False
    )
    if process.returncode:
        raise OSError(f"{_SETTING} is read-only here: {process.stderr.strip()}")


def _record_path() -> Path:
    return RECORDS_FOLDER / f"ports.{nft.network_namespace()}"


def _read() -> tuple[dict[str, list[int]], set[int]]:
    """Return the ports that each table needs, and those that we have reserved."""
    try:
        record: _ReservedPortsJson = json.loads(_record_path().read_text())
    except FileNotFoundError:
        return {}, set()
    return record["tables"], set(record["added"])


def _store(tables: dict[str, list[int]], added: Iterable[int]) -> None:
    path = _record_path()
    draft = path.with_name(f"{path.name}.new")
    draft.write_text(json.dumps(_ReservedPortsJson(tables=tables, added=sorted(added))))
    draft.replace(path)


def _format(ports: Iterable[int]) -> str:
    """Return a list such as `8080-8080,9100-9102`. It has ranges, since the kernel reads a page at a time."""
    ranges: list[list[int]] = []
    for port in sorted(ports):
        if ranges and ranges[-1][1] == port - 1:
            ranges[-1][1] = port
        else:
            ranges.append([port, port])
    return ",".join(f"{first}-{last}" for first, last in ranges) + "\n"


@contextmanager
def _locked() -> Iterator[None]:
    RECORDS_FOLDER.mkdir(mode=0o700, exist_ok=True)
    folder = os.open(RECORDS_FOLDER, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        yield
    finally:
        os.close(folder)
