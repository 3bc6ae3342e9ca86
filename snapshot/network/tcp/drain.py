"""Empties a tree's TCP accept queues before its pause, and verifies after the dump that they were empty.

criu dumps only sockets that a descriptor holds. It misses the *unheld* ends of connections: those that wait
to be accepted, and closed ones that still have data to deliver (in_transit.py). Such an end is *awaited* if
the job has the other end and can still receive on it. A restore would then lose data, so the take aborts.

:class:`AcceptQueueDrain` is used in this order: `begin` before the pause, `check` after the dump,
`refuse_awaited` with the other trees' unheld ends, and `end`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from pathlib import Path
from typing import BinaryIO

from cw_snapshot.snapshot.kernel.net import tcp_diag
from cw_snapshot.snapshot.kernel.net.tcp_diag import TcpSocket, TcpState
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.network import lock
from cw_snapshot.snapshot.network.addresses import from_words, unmapped
from cw_snapshot.snapshot.network.netns import network_at, network_of
from cw_snapshot.snapshot.network.tcp import in_transit
from cw_snapshot.snapshot.network.tcp.in_transit import DumpedConnections, InTransitEnd, PortPair
from cw_snapshot.snapshot.network.translation import real_addresses
from cw_snapshot.snapshot.network.translation.route_records import Flow

_POLL_INTERVAL = timedelta(milliseconds=5)
_STALL_TIMEOUT = timedelta(milliseconds=1500)
"""How long we keep waiting, before a pause, for a listener's accept queue that does not get shorter. It is
above one second, after which TCP retransmits a handshake that found the queue full.
"""


class AcceptQueueDrain:
    """Holds back new connections to one tree's TCP listeners, so that the job can empty their accept queues,
    which criu can't dump. An nftables table drops the SYNs, and clients retransmit them.

    :param kind: `take`, or `move` for a migration. Empty for a dump that is never restored: then nothing is
        done.
    :param name: the operation's name, unique on the node.
    :param limit: the table stops dropping after twice this time. It must do so by itself, since our process
        may be suspended before the guard has a deadline at which to clean up.
    :param alone: the tree is the whole job, so connections from other machines don't matter.
    """

    def __init__(self, kind: str, name: str, limit: timedelta, *, alone: bool) -> None:
        self._table = lock.operation_table(kind, name) if kind else ""
        self._limit = limit
        self._alone = alone
        self._namespace: BinaryIO | None = None
        """The tree's network namespace. It is open from :meth:`begin` until :meth:`end`."""
        self._announce: Callable[[str], None] = lambda _: None
        self._blocked_listeners: set[int] = set()
        """The inodes of the listening sockets whose incoming SYNs our nftables table drops."""
        self._blocked_since = 0.0
        self._receivers: set[PortPair] = set()
        """The ports of the tree's connections that can still receive data. Set by :meth:`check`."""
        self.facts: DumpedConnections = {"unheld": [], "addresses": []}
        """What :meth:`check` found after the dump, as JSON for the coordinator. `unheld` lists the TCP
        connection ends that criu left out because no descriptor holds them, and `addresses` the local
        addresses of the tree's connections.
        """

    @property
    def _is_disabled(self) -> bool:
        return not self._table

    def begin(self, tree: Tree, announce: Callable[[str], None]) -> None:
        """Create the nftables table that drops new SYNs, and give the running job time to accept the
        connections that already wait. Idempotent.

        :param announce: gets the table's name before it exists.
        """
        has_begun = self._namespace is not None
        if has_begun or self._is_disabled:
            return
        try:
            self._namespace = (PROC / f"{tree.root.pid}/ns/net").open("rb")
            self._announce = announce
        except (FileNotFoundError, ProcessLookupError) as error:
            raise ProcessGoneError(pid=tree.root.pid) from error
        with self._network():
            listeners = self._block_new_connections(set(_socket_inodes(tree)))
            ports = {listener.local_port for listener in listeners}
            if ports:
                self._wait(ports)

    def _network(self) -> AbstractContextManager[None]:
        assert self._namespace is not None, "begin() comes first"
        return network_at(PROC / f"self/fd/{self._namespace.fileno()}")

    def _block_new_connections(self, inodes: set[int]) -> list[TcpSocket]:
        """Drop the SYNs to those of these sockets that listen, and return those."""
        if not inodes:
            return []
        listeners = [sock for sock in tcp_diag.sockets(TcpState.LISTEN) if sock.inode in inodes]
        if listeners:
            self._announce(self._table)
            self._blocked_listeners = {listener.inode for listener in listeners}
            self._blocked_since = time.monotonic()
            lock.apply(rules(self._table, listeners, 2 * self._limit, alone=self._alone))
        return listeners

    def _count_waiting(self, ports: set[int]) -> int:
        """Count the connections at these ports that no descriptor holds, and that a dump might lose."""
        count = 0
        for end in in_transit.find(self._blocked_listeners):
            if end.local_port not in ports or end.empty:
                continue
            # If the tree is the whole job, a client on another machine is not the job's.
            if end.within_node or not self._alone:
                count += 1
        return count

    def _wait(self, ports: set[int]) -> None:
        """Wait until the accept queues at these ports are empty, stop shrinking, or the time is up."""
        fewest = None
        stall_deadline = 0.0
        deadline = time.monotonic() + self._limit.total_seconds() / 3
        while True:
            waiting = self._count_waiting(ports)
            if not waiting:
                return
            if fewest is None or waiting < fewest:
                fewest = waiting
                stall_deadline = time.monotonic() + _STALL_TIMEOUT.total_seconds()
            if time.monotonic() > min(stall_deadline, deadline):
                return  # it matters only if the other end is the job's, which the dump will show
            time.sleep(_POLL_INTERVAL.total_seconds())

    def check(self, folder: Path, root_pid: int) -> None:
        """Find the TCP connection ends that criu has left out because no descriptor holds them: not yet
        accepted, or closed with data to deliver. Call it after the dump, while criu still blocks the job's
        packets.

        :raises ConnectionInTransitError: the tree has the other end of one.
        """
        if self._is_disabled:
            return
        sockets = in_transit.tcp_sockets_in_images(folder)
        if self._alone and not sockets:
            return
        listeners = {sock.ino for sock in sockets if sock.state == TcpState.LISTEN}
        with self._network():
            # Other trees may still connect until criu blocks their packets too. So our table must not expire
            # yet, and must cover the listeners that were opened since it was made.
            expires_soon = time.monotonic() - self._blocked_since > self._limit.total_seconds()
            new_listeners = listeners - self._blocked_listeners
            needs_renewal = expires_soon or bool(new_listeners)
            if needs_renewal and not self._alone:
                self._block_new_connections(listeners)
            unheld = in_transit.find(listeners)
            self._receivers = in_transit.receiving(sockets)
            if unheld:
                unheld = _on_the_wire(unheld, folder, root_pid)
        encoded_addresses = {tuple(sock.src_addr) for sock in sockets if sock.dst_port}
        addresses = [str(unmapped(address)) for address in map(from_words, encoded_addresses) if address]
        # A job's only tree may reach itself through somebody else's NAT, under an address that is not its
        # own. So its ends are matched by their ports alone.
        self.refuse_awaited(unheld if self._alone else in_transit.sent_to(unheld, addresses))
        self.facts = {"unheld": unheld, "addresses": addresses}

    def refuse_awaited(self, ends: Iterable[InTransitEnd]) -> None:
        """Abort if this tree expects data from one of these TCP connection ends, which another tree's dump
        has left out because no descriptor holds them. Call it after :meth:`check`.

        :raises ConnectionInTransitError: the tree has the other end of one of these.
        """
        in_transit.refuse(in_transit.awaited(ends, self._receivers))

    def hand_over(self) -> None:
        """Make :meth:`end` leave the nftables table in place. Call it when a migration has replaced our
        table, which drops SYNs, by its own of the same name, and will delete that itself.
        """
        self._blocked_listeners = set()

    def end(self) -> None:
        """Let new connections in again. Idempotent."""
        if self._namespace is not None:
            with self._namespace:
                try:
                    owns_table = bool(self._blocked_listeners)
                    if owns_table:
                        with self._network():
                            lock.release(self._table)
                finally:
                    self._namespace = None
                    self._blocked_listeners = set()


def rules(table: str, listeners: Iterable[TcpSocket], lifetime: timedelta, *, alone: bool) -> str:
    """Return the nft commands that create or replace the table `table`, which drops SYNs to these listeners
    for the time `lifetime`. With `alone`, it drops only those from this machine.
    """
    endpoints = {(listener.local, listener.local_port) for listener in listeners}
    ports = ", ".join(sorted({str(port) for _, port in endpoints}))
    timeout = f"timeout {lifetime.total_seconds():.0f}s"
    lines = [
        f"table inet {table} {{",
        f"set ports {{ type inet_service ; {timeout} ; elements = {{ {ports} }} ; }}",
        "chain ports { type filter hook input priority 0",
        *(['iif != "lo" accept'] if alone else []),
        "tcp dport @ports tcp flags & (syn | ack) == syn goto listeners",
        "}",
        "chain listeners {",
        *sorted(f"{lock.addressed_to(address)} tcp dport {port} drop" for address, port in endpoints),
        "}",
        "}\n",
    ]
    return lock.rules(table, []) + "\n".join(lines)


def refuse_awaited_by(tree: Tree, ends: Collection[InTransitEnd]) -> None:
    """Abort if a tree that is stopped but not dumped expects data from one of these TCP connection ends,
    which another tree's dump has left out.

    :raises ConnectionInTransitError: it has the other end of one of these.
    """
    if ends:
        inodes = set(_socket_inodes(tree))
        with network_of(tree.root.pid):
            receivers = [sock for sock in tcp_diag.sockets(*tcp_diag.RECEIVING) if sock.inode in inodes]
        in_transit.refuse(
            in_transit.awaited(ends, {(sock.local_port, sock.remote_port) for sock in receivers})
        )


def _socket_inodes(tree: Tree) -> Iterator[int]:
    for member in tree.living:
        folder = f"{PROC}/{member.pid}/fd"
        with suppress(FileNotFoundError, ProcessLookupError):  # jobs have short-lived children
            for fd in os.listdir(folder):
                with suppress(FileNotFoundError):
                    target = os.readlink(f"{folder}/{fd}")
                    if target.startswith("socket:["):
                        yield int(target.removeprefix("socket:[").removesuffix("]"))


def _on_the_wire(ends: Collection[InTransitEnd], folder: Path, root_pid: int) -> list[InTransitEnd]:
    """Give connection ends the remote address to which their packets really go. Leave out those that an
    earlier incarnation has left of a connection in the images in `folder`.
    """
    resolver = real_addresses.AddressResolver(root_pid)
    ports = {(end.local_port, end.remote_port) for end in ends}
    same_ports = [
        Flow(
            "tcp",
            str(connection.local),
            connection.local_port,
            str(connection.remote),
            connection.remote_port,
        )
        for connection in lock.connections(folder)
        if (connection.local_port, connection.remote_port) in ports
    ]
    held_flows = {flow.to(_real_remote(resolver, flow)) for flow in same_ports}
    real_ends = []
    for end in ends:
        flow = Flow("tcp", end.local, end.local_port, end.remote, end.remote_port)
        real_ends.append(end._replace(remote=_real_remote(resolver, flow)))
    return in_transit.without_stale(real_ends, held_flows)


def _real_remote(resolver: real_addresses.AddressResolver, flow: Flow) -> str:
    with suppress(real_addresses.UntraceableConnectionError):  # it may be anybody's
        return resolver.remote(flow)
    return flow.remote
