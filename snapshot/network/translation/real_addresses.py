"""Finds the addresses to which the packets of a tree's connections really go. After a migration or restore, a
socket may still see its peer's old address, which nftables rules translate.
"""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.net import conntrack, nft, queues
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.network.addresses import from_words, to_words, unmapped
from cw_snapshot.snapshot.network.translation import route_records
from cw_snapshot.snapshot.network.translation.route_records import Flow

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import LiveSocketJson, SocketEndsJson


_KINDS: dict[int, str] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}
_PROTOCOLS = {kind: number for number, kind in _KINDS.items()}
_TCP_STATES = {1: "established", 7: "closed", 10: "listening"}
"""The names of TCP states by their numbers (include/net/tcp_states.h)."""


class UntraceableConnectionError(CwError):
    """The connection from {flow.local}:{flow.local_port} to {flow.remote}:{flow.remote_port} can't be
    followed through this node's NAT: {why}.

    Fix: exempt the connection from the NAT rule that `conntrack -L` shows, or wait until the job has closed
    the connection.
    """

    code = "untraceable-connection"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


def conntrack_ends(flow: Flow) -> conntrack.Endpoints:
    """Return the source and destination of a connection's outgoing packets, in the form that
    conntrack uses.
    """
    return ip_address(flow.local), flow.local_port, ip_address(flow.remote), flow.remote_port


def across_nat(flow: Flow, *, incoming: bool = False) -> Flow:
    """Given a connection's addresses and ports as its socket sees them, return them as they are on the wire,
    after this node's NAT. With `incoming`, translate the other way.

    :raises UntraceableConnectionError: conntrack can't be queried for the connection.
    """
    try:
        if incoming:
            ends = conntrack.reply_endpoints(_PROTOCOLS[flow.kind], conntrack.reverse(conntrack_ends(flow)))
        else:
            ends = conntrack.reverse(conntrack.reply_endpoints(_PROTOCOLS[flow.kind], conntrack_ends(flow)))
    except conntrack.ConntrackError as error:
        raise UntraceableConnectionError(flow=flow, why=error) from error
    local, local_port, remote, remote_port = ends
    return Flow(flow.kind, str(local), local_port, str(remote), remote_port)


class AddressResolver:
    """Finds the addresses to which the packets of a tree's connections really go, while its sockets may still
    see a peer's address from before a migration or restore. `pid` is any process of the tree.
    """

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._network = nft.network_namespace()
        with suppress(procfs.ProcessGoneError, PermissionError):
            self._network = procfs.namespace(pid, "net")
        record = route_records.of_process(pid)
        self.translates = not record.empty
        """Whether an earlier migration has left nftables rules that translate addresses in this tree's
        packets.
        """
        self._flows = dict(record.flows)
        self._aliases = {(alias.kind, alias.address, alias.port): alias.to for alias in record.aliases}

    def remote(self, flow: Flow) -> str:
        """Return the address to which a socket's packets really go, after the nftables rules that redirect a
        migrated or restored peer's old address.
        """
        if flow in self._flows:
            return self._flows[flow]
        with netns.network_numbered(self._network, [self._pid]) as entered:
            if not entered:
                raise UntraceableConnectionError(flow=flow, why="its container has ended")
            on_wire = across_nat(flow)
        # NAT that changes more than the remote address is not ours.
        remote = on_wire.remote if on_wire.to(flow.remote) == flow else flow.remote
        return self._aliases.get((flow.kind, remote, flow.remote_port), remote)


def flow_of(summary: SocketEndsJson) -> Flow:
    """Parse a TCP or UDP socket's entry in a tree's metadata (`kind`, and `local` and `remote` as
    ADDRESS:PORT) into its protocol, addresses and ports. Without a peer, the remote port is 0.
    """
    local, _, local_port = summary["local"].rpartition(":")
    remote, _, remote_port = summary["remote"].rpartition(":")
    return Flow(summary["kind"], local, int(local_port), remote, int(remote_port or 0))


def resolved(sockets: Iterable[LiveSocketJson], root_pid: int) -> list[LiveSocketJson]:
    """Return copies of the descriptions of a running tree's sockets, in which `remote` is the address to
    which the packets really go. The socket itself may still see the address that its peer had before a
    migration or restore.
    """
    resolver = AddressResolver(root_pid)
    summaries = [summary.copy() for summary in sockets]
    for summary in summaries:
        if summary["kind"] not in _PROTOCOLS:
            continue
        flow = flow_of(summary)
        if flow.remote_port:
            summary["remote"] = f"{resolver.remote(flow)}:{flow.remote_port}"
    return summaries


def original_images(folder: Path) -> Path:
    """Return the folder that keeps criu's original files.img when :func:`rewrite_to_real` changes the remote
    addresses in it.
    """
    return folder.with_name(f"{folder.name}.as-dumped")


def rewrite_to_real(folder: Path, root_pid: int) -> list[LiveSocketJson]:
    """In the images that criu has just dumped, replace each socket's remote address by the one to which its
    packets really go. They differ if nftables redirects the old address of a migrated or restored peer. Call
    it once for each dump.

    :returns: the tree's TCP and UDP sockets, as :func:`cw_snapshot.snapshot.images.metadata.describe.sockets`
        writes them, with `idle` added.
    :raises UntraceableConnectionError: nothing changed.
    """
    resolver = AddressResolver(root_pid)
    summaries = []
    changed = False
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    for sock in (entry.isk for entry in entries if entry.HasField("isk")):
        local = from_words(sock.src_addr)
        remote = from_words(sock.dst_addr)
        kind = _KINDS.get(sock.proto)
        if local is None or kind is None:
            continue
        state = _TCP_STATES.get(sock.state, str(sock.state)) if kind == "tcp" else ""
        summary: LiveSocketJson = {
            "kind": kind,
            "state": state,
            "remote": "",
            "local": f"{unmapped(local)}:{sock.src_port}",
        }
        summary["idle"] = _queued_bytes(folder, sock.ino) < queues.TRANSFER_BYTES
        if remote is not None and sock.dst_port:
            flow = Flow(kind, str(unmapped(local)), sock.src_port, str(unmapped(remote)), sock.dst_port)
            real_remote = resolver.remote(flow)
            summary["remote"] = f"{real_remote}:{sock.dst_port}"
            if real_remote != flow.remote:
                is_ipv4_mapped = unmapped(remote) != remote
                new_remote = ip_address(f"::ffff:{real_remote}" if is_ipv4_mapped else real_remote)
                sock.dst_addr[:] = to_words(new_remote)
                changed = True
        summaries.append(summary)
    if changed:
        original_images(folder).mkdir(mode=0o700, exist_ok=True)
        shutil.copy(folder / "files.img", original_images(folder))
        images.store(folder / "files.img", entries)
    return summaries


def _queued_bytes(folder: Path, inode: int) -> int:
    """Return the size of a socket's queues in criu's images, and of a short header. The image is not parsed,
    because the job is paused.
    """
    try:
        return (folder / f"tcp-stream-{inode:x}.img").stat().st_size
    except FileNotFoundError:  # it is no connection
        return 0


def rewrite_if_migrated(folder: Path, root_pid: int) -> None:
    """If the job has migrated, replace the peers' old addresses in a take's images with their current ones,
    so that a restore need not know of earlier migrations.
    """
    if AddressResolver(root_pid).translates:
        rewrite_to_real(folder, root_pid)
