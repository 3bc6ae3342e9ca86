"""Configuring the kernel's packet filter in our network namespace."""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.native import tool

NETLINK_NETFILTER = 12
_HIGHEST_DESCRIPTOR = 900
"""The highest descriptor number at which we still load libnftables: it calls select(2) on its socket, which
aborts from descriptor 1024 on.
"""


class NftError(Exception):
    """An nftables command failed. The text is nft's error message, or the reason why nft could not be
    started.
    """


def network_namespace() -> int:
    """Return the inode of this thread's network namespace."""
    return Path("/proc/thread-self/ns/net").stat().st_ino


class _NftContext:
    """A context of libnftables(3), through which we change firewall rules without running the nft program. It
    is never closed, because closing waits for an RCU grace period after a deletion
    (net/netfilter/nf_tables_api.c, nft_rcv_nl_event). That wait is most of the time that a run of nft takes.
    """

    def __init__(self) -> None:
        self._calls = ctypes.CDLL("libnftables.so.1")
        self._calls.nft_ctx_new.restype = ctypes.c_void_p
        self._calls.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
        self._context = ctypes.c_void_p(self._calls.nft_ctx_new(0))
        self._calls.nft_ctx_buffer_error(self._context)
        self._lock = threading.Lock()

    def apply(self, commands: str) -> None:
        with self._lock:
            if self._calls.nft_run_cmd_from_buffer(self._context, commands.encode()):
                message = self._calls.nft_ctx_get_error_buffer(self._context) or b""
                raise NftError(message.decode(errors="replace").strip())


_libraries: dict[tuple[int, int], _NftContext] = {}
"""The open libnftables contexts, by pid and network namespace, since a context's netlink socket serves only
one process and one namespace.
"""


def load_library() -> None:
    """Load libnftables if it is installed, which makes later calls of :func:`apply` fast enough for
    a pause.
    """
    key = (os.getpid(), network_namespace())
    if key in _libraries:
        return
    # The library exits the process if it can't open this socket.
    with suppress(OSError), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as probe:
        if probe.fileno() <= _HIGHEST_DESCRIPTOR:
            _libraries[key] = _NftContext()


def apply(commands: str) -> None:
    """Apply nft(8) commands atomically in this thread's network namespace.

    :raises NftError: a command failed, so none has taken effect.
    """
    context = _libraries.get((os.getpid(), network_namespace()))
    if context:
        context.apply(commands)
    else:
        _run(commands)


def tables() -> list[tuple[str, str]]:
    """Return the family and name of every table; none if nft does not work here."""
    try:
        return list_tables()
    except NftError:
        return []


def list_tables() -> list[tuple[str, str]]:
    """Return the family and name of every table.

    :raises NftError: they could not be listed.
    """
    rows = [line.split() for line in _run("list tables\n").splitlines()]
    return [(row[1], row[2]) for row in rows if len(row) >= 3 and row[0] == "table"]


def chain_rules(family: str, table: str, chain: str) -> str:
    """Return a chain as nft lists it; "" if there is none."""
    return _listing(f"chain {family} {table} {chain}")


def map_listing(family: str, table: str, name: str) -> str:
    """Return a map with its elements as nft lists it; "" if there is none."""
    return _listing(f"map {family} {table} {name}")


def _listing(what: str) -> str:
    try:
        return _run(f"list {what}\n")
    except NftError:
        return ""


def _run(commands: str) -> str:
    try:
        process = subprocess.run(
            [tool("nft"), "-f", "-"],
            input=commands,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
    except OSError as error:
        raise NftError(error.strerror) from error
    if process.returncode:
        raise NftError(process.stderr.strip())
    return process.stdout
