"""Fills in the peer of each unix socket in criu's images, after the dump.

Our library in criu hides the peers from criu, and records them in a file
(native/criu_cow/dump_fixes/unix_peers.c). A connection to a process outside the job stays as criu saw it:
closed by the other end, and holding the data that the job had not read yet. If more could have come, it is
marked, so that a restore resets it (native/criu_cow/restore/cut_streams.c).
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.net import netlink
from cw_snapshot.snapshot.network.unix import diag
from cw_snapshot.snapshot.network.unix.backlog import NotAcceptedError
from cw_snapshot.snapshot.network.unix.findings import CLOSED, reconnects

EXTERNAL = 1
"""criu's flag USK_EXTERN (criu/sk-unix.c), for an entry in its images that only names a datagram socket
outside the job.
"""

_PEERS_FILE = "unix-peers"
_PEER_NAME = 0x7000
"""The type of our own netlink message in that file: a socket's inode, and its peer's address."""
_INODE_AND_FAMILY = struct.Struct("=I2x")
_CUT_SECONDS = 1000003
"""The send timeout that marks a cut connection (native/criu_cow/base/cut_streams.h)."""
_RCV_SHUTDOWN = 1


def prepare(folder: Path) -> None:
    """Create the empty file in which our library in criu records the peer of each unix socket. The library
    records them only if that file exists before the dump.
    """
    (folder / _PEERS_FILE).touch()


def patch_images(folder: Path) -> list[Finding]:
    """Write each unix socket's peer into criu's images; our library hid the peers from criu during the dump.
    Returns a warning for each socket pair with one end outside the job, which a restored job finds closed.

    :raises NotAcceptedError: data waits in a connection that is not accepted, where criu can't read it. The
        job must have been continued by another process between our stop and the dump.
    """
    peers_file = folder / _PEERS_FILE
    if not peers_file.exists():
        return []
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    socket_entries = {entry.usk.ino: entry for entry in entries if entry.HasField("usk")}
    if not socket_entries:
        return []

    recorded = peers_file.read_bytes()
    real_sockets = diag.parse(_diag_answers(recorded), socket_entries)
    peer_names = _peer_names(recorded)
    listener_by_client = {client: sock for sock in real_sockets.values() for client in sock.waiting}
    next_id = max(entry.id for entry in entries) + 1

    warnings = []
    # `end` is a socket as the kernel reported it, and `image` is the same socket as criu has saved it.
    for inode, end in real_sockets.items():
        image = socket_entries[inode].usk
        peer_name = peer_names.get(inode, b"")
        listener = listener_by_client.get(inode)
        peer_is_in_job = end.peer in real_sockets and (peer_name or real_sockets[end.peer].peer == inode)
        sends_datagrams_to_name = end.type == socket.SOCK_DGRAM and end.peer and peer_name
        if listener:  # the socket waits for a listener of the job to accept it
            if end.unsent:
                raise NotAcceptedError(evidence=[diag.name_text(listener.name)])
            image.peer = listener.inode
            image.shutdown = end.shutdown
        elif peer_is_in_job:
            image.peer = end.peer
            image.shutdown = end.shutdown
        elif sends_datagrams_to_name:
            image.peer = end.peer
            if end.peer not in socket_entries:
                socket_entries[end.peer] = _external(
                    socket_entries[inode], next_id + len(socket_entries), end.peer, peer_name
                )
        else:
            warnings += _leave_unconnected(image, end, peer_name)

    others = [entry for entry in entries if not entry.HasField("usk")]
    images.store(folder / "files.img", others + _peers_first(socket_entries))
    return warnings


def _peer_names(recorded: bytes) -> dict[int, bytes]:
    size = _INODE_AND_FAMILY.size
    bodies = (body for kind, body in netlink.messages(recorded) if kind == _PEER_NAME and len(body) >= size)
    return {_INODE_AND_FAMILY.unpack_from(body)[0]: body[size:] for body in bodies}


def _clear_name(image: Any) -> None:
    """Clear the path of a unix socket in its entry in criu's images. An accepted socket has its listener's
    path, which may belong to a daemon outside the job. On restore criu would unlink that path
    (criu/sk-unix.c, unlink_sk), although it never binds such a socket.
    """
    image.name = b""
    for field in ("file_perms", "name_dir", "deleted"):
        image.ClearField(field)


def _external(template: Any, file_id: int, inode: int, name: bytes) -> Any:
    """Build the entry that criu itself would write for a datagram peer outside the job (criu/sk-unix.c,
    fix_external_unix_sockets).
    """
    entry = type(template)()
    entry.CopyFrom(template)
    image = entry.usk
    _clear_name(image)
    entry.id = image.id = file_id
    image.ino = inode
    image.name = name
    image.state = diag.LISTEN
    image.uflags = EXTERNAL
    image.peer = 0
    return entry


def _peers_first(sockets: Mapping[int, Any]) -> list[Any]:
    """Order the unix socket entries of criu's images so that each socket follows its peer, since criu looks
    for the peer among the earlier ones (criu/sk-unix.c, try_resolve_unix_peer).
    """
    unplaced = dict(sockets)
    ordered = list[Any]()
    for first in sockets:
        chain = []
        inode = first
        while inode in unplaced:
            chain.append(unplaced.pop(inode))
            inode = chain[-1].usk.peer
        ordered += reversed(chain)
    return ordered


def _leave_unconnected(image: Any, end: diag.UnixSocket, peer_name: bytes) -> list[Finding]:
    """Prepare the image of a socket that comes back without a peer, and warn if the job will notice."""
    warnings = []
    is_socket_pair = end.peer and not (peer_name or end.name)
    if is_socket_pair:
        what = (
            "one end of a socket pair is outside the job: after a restore the job finds the connection reset"
        )
        warnings.append(Finding(CLOSED, Severity.WARNING, what, f"socket:[{end.inode}]"))
    if end.type != socket.SOCK_DGRAM and end.state == diag.ESTABLISHED:
        _clear_name(image)
        has_ended = end.shutdown & _RCV_SHUTDOWN
        if not (has_ended or reconnects(end, peer_name)):
            image.opts.so_snd_tmo_sec = _CUT_SECONDS
            image.opts.so_snd_tmo_usec = 0
    return warnings


def _diag_answers(recorded: bytes) -> list[bytes]:
    return [body for kind, body in netlink.messages(recorded) if kind == netlink.BY_FAMILY]
