"""Copies the files of a rescue from agent to agent, encrypted with a key that `recover` has sent to both."""

from __future__ import annotations

import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

from cw_snapshot.coordinator.node.same_step.files import RescueFolder
from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE, Acceptor
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection

_FRAME_BYTES = 4 << 20
_STREAMS = 8
_CHECK_INTERVAL = timedelta(seconds=5)


def offer(folder: RescueFolder, key: bytes) -> int:
    """Serve the folder's files until it is deleted, and return the port."""
    both = socket.has_dualstack_ipv6()
    listener = socket.create_server(
        ("", 0), family=socket.AF_INET6 if both else socket.AF_INET, dualstack_ipv6=both
    )

    def send(link: socket.socket) -> None:
        connection = EncryptedConnection(link, key, _FRAME_BYTES, HANDSHAKE)
        acceptor.trust(link)
        with link:
            if (name := bytes(connection.receive()[1]).decode()) in folder.names():
                with (folder.path / name).open("rb") as file:
                    connection.send(0, str(os.fstat(file.fileno()).st_size).encode())
                    while data := file.read(_FRAME_BYTES):
                        connection.send(0, data)
                connection.send(0, b"")

    def stop_with_folder() -> None:
        while folder.path.exists():
            time.sleep(_CHECK_INTERVAL.total_seconds())
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)

    acceptor, port = Acceptor(listener, send, HANDSHAKE), int(listener.getsockname()[1])
    acceptor.start()
    threading.Thread(target=stop_with_folder, name="rescue", daemon=True).start()
    return port


def fetch(folder: RescueFolder, key: bytes, sources: dict[str, tuple[str, int]]) -> None:
    """Get those files that the folder lacks, each from its host and port.

    :raises OSError: one has not arrived whole.
    """

    def one(name: str) -> None:
        host, port = sources[name]
        with (
            socket.create_connection((host, port), HANDSHAKE.total_seconds()) as link,
            folder.writing(name) as file,
        ):
            connection = EncryptedConnection(link, key, _FRAME_BYTES, HANDSHAKE, dialled=True)
            connection.send(0, name.encode())
            if size := int(bytes(connection.receive()[1])):
                folder.require_room(size)
                os.posix_fallocate(file.fileno(), 0, size)  # fail now, not after minutes of copying
            while data := connection.receive()[1]:
                file.write(data)

    with ThreadPoolExecutor(_STREAMS) as streams:
        list(streams.map(one, sources.keys() - set(folder.names())))
