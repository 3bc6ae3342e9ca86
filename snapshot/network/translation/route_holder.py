"""Starts and commands cw-routes (native/criu_cow/tools/routes.c), the process that owns one tree's address
translation tables.
"""

from __future__ import annotations

import os
import shutil
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperProcess
from cw_snapshot.snapshot.kernel.net import nft
from cw_snapshot.snapshot.native import program, with_library
from cw_snapshot.snapshot.network.translation import reserved_ports, route_records, route_rules
from cw_snapshot.snapshot.network.translation.route_records import RouteRecord

_ANSWER_SECONDS = 15
"""How long we wait for an answer from cw-routes, the process that owns a tree's nftables table. It is longer
than cw-routes may be kept waiting by another client.
"""


class RouteHolder:
    """Controls cw-routes, the process that owns one tree's nftables table for address translation. `nft flush
    ruleset` skips a table that a process owns.

    The caller must hold the flock on `folder`, where the tree's translations are recorded. Methods raise
    OSError and NftError.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._socket = folder / "socket"
        self.table = f"cw-routes-{folder.name.partition('-')[2]}"
        self._owned = f"{self.table}-held"

    def is_running(self) -> bool:
        with socket.socket(socket.AF_UNIX) as client:
            client.setblocking(False)
            try:
                with suppress(BlockingIOError):  # its queue is full, so it listens
                    client.connect(str(self._socket))
            except (FileNotFoundError, ConnectionError):
                return False
        return True

    def start(self) -> None:
        """Start cw-routes, the process that owns the tree's nftables table, unless it is running already."""
        if self.is_running():
            return
        self._socket.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as listener, ExitStack() as stack:
            listener.bind(str(self._socket))
            listener.listen()
            fds = [listener.fileno()]
            for pid in (route_records.top_of(self._folder), os.getpid()):
                fds.append(os.pidfd_open(pid))
                stack.callback(os.close, fds[-1])
            command = [program("cw-routes"), self.table, str(self._folder), *map(str, fds)]
            command = with_library("libnftables.so.1", command)
            process = HelperProcess(
                "cw-routes", command, stdio=(INHERIT, PIPE, PIPE), fds=fds, env={}
            ).finish()
        if process.returncode:
            complaint = process.stderr.decode(errors="replace").strip()
            raise OSError(complaint or f"cw-routes: exit status {process.returncode}")

    def _send(self, commands: str) -> bool:
        """Send nft commands to cw-routes, the process that owns the tree's table, and return whether it has
        applied them.
        """
        with suppress(FileNotFoundError, ConnectionError), socket.socket(socket.AF_UNIX) as client:
            client.settimeout(_ANSWER_SECONDS)
            client.connect(str(self._socket))
            client.sendall(commands.encode() + b"\0", socket.MSG_NOSIGNAL)
            return client.recv(64) == b"ok"
        return False

    def install(self, record: RouteRecord) -> None:
        """Write a record's address translations into the tree's two equal nftables tables: one owned by the
        cw-routes process, which survives a flush, and an ordinary one. Where nftables has no owned tables,
        the ordinary one does the work.
        """
        # One at a time: a packet can slip between the old and new chains of a table that is replaced.
        if not self._send(route_rules.rules(self._owned, record, owned=True)):
            self._send(f"delete table inet {self._owned}\n")
        plain_rules = route_rules.rules(self.table, record)
        if not self._send(plain_rules):
            nft.apply(plain_rules)

    def repair(self, record: RouteRecord) -> None:
        """Restart cw-routes, the process that owns one of the tree's two equal nftables tables, if it was
        killed, and recreate the other table if it was flushed. What still works is not touched.
        """
        if not self.is_running():
            self.start()
            self._send(route_rules.rules(self._owned, record, owned=True))
        if ("inet", self.table) not in nft.tables():
            nft.apply(route_rules.rules(self.table, record))

    def remove(self) -> None:
        """Remove the tree's two address translation tables, end the cw-routes process that owns one of them,
        and delete the folder that records them.
        """
        self.install(RouteRecord())
        reserved_ports.release_unused()
        self._send("")  # an empty request ends cw-routes
        shutil.rmtree(self._folder, ignore_errors=True)
