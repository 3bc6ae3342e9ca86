"""Resets a restored tree's TCP connections to processes outside the job, so that the job notices that they
are dead.

The outside peer has closed such a connection since the snapshot, or its sequence numbers or the job's address
have changed. Without our reset the job might wait for ever: a firewall drops packets of unknown connections,
and a job that only waits for an answer sends nothing that would provoke a reset.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel.net.tcp_diag import RECEIVING
from cw_snapshot.snapshot.network.addresses import Address, from_words, unmapped
from cw_snapshot.snapshot.network.tcp import in_transit
from cw_snapshot.snapshot.network.tcp.in_transit import PortPair
from cw_snapshot.snapshot.network.translation.real_addresses import flow_of

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import SocketEndsJson

_TCP_HEADER = struct.Struct("!HHIIBBHHH")
"""Source port, target port, sequence, acknowledgement, length, flags, window, checksum and urgent pointer."""
_RST = 0x04
_HOPS = 64


def external_connections(trees: Sequence[Iterable[SocketEndsJson]]) -> list[list[PortPair]]:
    """Return, for each tree of a job, the connections whose other end is in none of the trees. No I/O.

    :param trees: their sockets, as :func:`cw_snapshot.snapshot.images.metadata.describe.sockets` writes them.
    """
    flows = [
        [flow_of(sock) for sock in sockets if sock["kind"] == "tcp" and sock["remote"]] for sockets in trees
    ]
    inside = {(flow.remote_port, flow.local_port) for tree in flows for flow in tree}
    return [sorted({(flow.local_port, flow.remote_port) for flow in tree} - inside) for tree in flows]


def reset(folder: Path, connections: Collection[PortPair]) -> Iterator[str]:
    """Send each of these restored TCP connections a RST that appears to come from its other end. The job can
    still read the data that it had received. Connections that are still connecting, or have received their
    FIN, are left alone.

    :returns: a message for the user about each connection that could not be reset.
    """
    # Late: a coordinator needs only `external_connections`, and starts sooner without this.
    from cw_snapshot.snapshot.network import lock

    if not connections:
        return
    for sock in in_transit.tcp_sockets_in_images(folder):
        local = from_words(sock.src_addr)
        remote = from_words(sock.dst_addr)
        if not (local and remote):
            continue
        if sock.state not in RECEIVING or (sock.src_port, sock.dst_port) not in connections:
            continue
        stream = images.head(folder / f"tcp-stream-{sock.ino:x}.img", "tcp_stream", "tcp_stream_entry")
        job_address = unmapped(local)
        peer_address = unmapped(remote)
        try:
            family = socket.AF_INET if job_address.version == 4 else socket.AF_INET6
            with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
                # With this mark the packet passes the table that drops the connection's other packets.
                raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, lock.CRIU_MARK)
                packet = _packet(peer_address, sock.dst_port, job_address, sock.src_port, stream.inq_seq)
                raw.sendto(packet, (str(job_address), 0))
        except OSError as error:
            yield f"the connection to {peer_address}:{sock.dst_port} is lost, but could not be reset: {error}"


def _packet(source: Address, sport: int, target: Address, dport: int, sequence: int) -> bytes:
    """Build an IP packet with a TCP RST (RFC 9293). The kernel fills in the IPv4 header's checksum
    (raw(7)).
    """
    addresses = source.packed + target.packed
    size = _TCP_HEADER.size
    tcp = socket.IPPROTO_TCP

    def segment(checksum: int) -> bytes:
        # The header's length is in 32-bit words, in the upper half of its byte.
        return _TCP_HEADER.pack(sport, dport, sequence, 0, size // 4 << 4, _RST, 0, checksum, 0)

    # 2^16 is 1 modulo 0xffff, so this is the ones' complement sum of the 16-bit words.
    checksum = -(int.from_bytes(addresses + segment(0), "big") + tcp + size) % 0xFFFF
    if source.version == 4:
        # Version 4 with a header of 20 bytes, the total length, the time to live, the protocol.
        header = struct.pack("!BxH4xBB2x", 0x45, 20 + size, _HOPS, tcp)
    else:
        # Version 6, the payload's length, the next header, the hop limit.
        header = struct.pack("!B3xHBB", 0x60, size, tcp, _HOPS)
    return header + addresses + segment(checksum)
