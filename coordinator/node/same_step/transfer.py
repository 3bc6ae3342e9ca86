"""Copies the files of a rescue from agent to agent, encrypted with a key that `recover` has sent to both.

These files are not encrypted, so they travel over the same kind of encrypted connection as a migration's
pages. The cache's server would send them as they are.

A file of tensors is a row of self-contained entries, then their offsets as JSON, then the length of that JSON
in 8 bytes (same_step/rescue.py). A *donor* is a node that has the file. The files of two donors have the same
entries, but not the same bytes. So each donor sends a run of whole entries, and the receiver writes new
offsets. No agent reads an entry.

During the restore, a spare fetches its ranks' state and journals, and the journals whose copies the dead node
had. Up to eight donors share the sending of a file. A *slot*, the file in which `--mirror` keeps a rank's
state, comes whole from one node.

A connection carries one request, with a file's name. The first frame of the reply is the file's size. Then:

    _BOUNDS  one frame with the offsets of the file's entries
    _RANGE   the bytes between two offsets, and an empty frame
"""

from __future__ import annotations

import json
import os
import socket
import struct
import threading
import time
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import pairwise
from typing import IO

from cw_snapshot.coordinator.node.same_step.files import RescueFolder
from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.coordinator.protocol.keyed_server import KeyedServer, listen_everywhere
from cw_snapshot.coordinator.protocol.messages.same_step import StoredReplayPlan
from cw_snapshot.same_step.slot import read_stamp

_FRAME_BYTES = 4 << 20
_STREAMS = 16
_CHECK_INTERVAL = timedelta(seconds=5)
_BOUNDS, _RANGE = range(2)
"""The requests, each with a file's name."""
_SPAN = struct.Struct("<QQ")
_LENGTH_BYTES = 8

Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class _Piece:
    """The bytes from `begin` to `end` of a donor's file, which go to the offset `at` of our copy."""

    donor: Address
    begin: int
    end: int
    at: int


@dataclass(frozen=True, slots=True)
class _CopyLayout:
    pieces: list[_Piece]
    trailer: bytes = b""

    @property
    def size(self) -> int:
        return sum(piece.end - piece.begin for piece in self.pieces) + len(self.trailer)


def entry_bounds(file: IO[bytes]) -> list[int]:
    """Return where each entry of a file of tensors begins, and where the last one ends. Return [] if the
    file has another form: a job has written it.
    """
    with suppress(OSError, ValueError, RecursionError):
        end = file.seek(-_LENGTH_BYTES, os.SEEK_END)
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        if length > min(end, _FRAME_BYTES // 2):  # the offsets must lie in the file, and fit into one frame
            return []
        file.seek(end - length)
        offsets = json.loads(file.read(length))
        if not isinstance(offsets, list) or offsets[:1] != [0]:
            return []
        if any(type(offset) is not int for offset in offsets):
            return []
        bounds = [*offsets, end - length]
        if all(earlier < later for earlier, later in pairwise(bounds)):
            return bounds
    return []


def offer(folder: RescueFolder, key: bytes) -> int:
    """Serve the folder's files until it is deleted, and return the port."""
    shake_hands = partial(EncryptedConnection, key=key, most=_FRAME_BYTES, handshake=HANDSHAKE)
    server = KeyedServer("rescue", listen_everywhere(), shake_hands, partial(_answer, folder), HANDSHAKE)

    def stop_with_folder() -> None:
        while folder.path.exists():
            time.sleep(_CHECK_INTERVAL.total_seconds())
        server.close()

    server.start()
    threading.Thread(target=stop_with_folder, name="rescue", daemon=True).start()
    return server.port


def _answer(folder: RescueFolder, _link: socket.socket, connection: EncryptedConnection) -> None:
    """Send the file's size; then its bounds, or else its bytes and an empty frame."""
    kind, request = connection.receive()
    name_offset = _SPAN.size if kind == _RANGE else 0
    name = bytes(request[name_offset:]).decode()
    if name not in folder.names():  # so that no name can lead out of the rescue
        return
    with (folder.path / name).open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        connection.send(0, str(size).encode())
        if kind == _BOUNDS:
            connection.send(0, json.dumps(entry_bounds(file), separators=(",", ":")).encode())
            return
        offset, end = _SPAN.unpack_from(request)
        stamp = read_stamp(file.fileno())
        file.seek(offset)
        buffer = memoryview(bytearray(min(end - offset, _FRAME_BYTES)))
        while count := file.readinto(buffer[: end - offset]):
            connection.send(0, buffer[:count])
            offset += count
        # A slot may have no checksum. Only its unchanged header (stamp) shows that nobody has written to it
        # meanwhile. Without the empty frame, the receiver discards the copy.
        if read_stamp(file.fileno()) == stamp:
            connection.send(0, b"")


def divide(bounds: Mapping[Address, Sequence[int]]) -> _CopyLayout:
    """Give each donor a run of entries of about the same size, given their equally many `entry_bounds`."""
    first_bounds = next(iter(bounds.values()))
    # The cuts are numbers of entries. The first donor's sizes stand for those of all.
    total_bytes = first_bounds[-1]
    cuts = [bisect_left(first_bounds, total_bytes * share // len(bounds)) for share in range(len(bounds) + 1)]
    pieces = []
    offsets = []
    copy_offset = 0
    for (donor, donor_bounds), (low, high) in zip(bounds.items(), pairwise(cuts), strict=True):
        if low < high:
            pieces.append(_Piece(donor, donor_bounds[low], donor_bounds[high], copy_offset))
            offsets += [copy_offset + offset - donor_bounds[low] for offset in donor_bounds[low:high]]
            copy_offset += donor_bounds[high] - donor_bounds[low]
    offsets_json = json.dumps(offsets).encode()
    return _CopyLayout(pieces, offsets_json + len(offsets_json).to_bytes(_LENGTH_BYTES, "little"))


class RescueFetch:
    """Gets files from other nodes into a rescue's folder."""

    def __init__(self, folder: RescueFolder, key: bytes) -> None:
        self._folder = folder
        self._key = key
        self._received: list[int] = []

    def fetch(self, sources: Mapping[str, Sequence[Address]], stored_plan: StoredReplayPlan) -> None:
        """Get those files that the folder lacks, each from its donors.

        :raises OSError: a file has not arrived whole.
        :raises NoRoomForRescueError: they fit neither into memory nor on the disk.
        """
        names = sorted(sources.keys() - set(self._folder.names()))
        try:
            with ExitStack() as files, ThreadPoolExecutor(_STREAMS) as streams:
                layouts = list(streams.map(lambda name: self._lay_out(name, sources[name]), names))
                in_memory = self._folder.choose_memory(sum(layout.size for layout in layouts), stored_plan)
                copies = []
                for name, layout in zip(names, layouts, strict=True):
                    file = files.enter_context(self._folder.writing(name, layout.size, in_memory=in_memory))
                    _write_at(file, layout.trailer, layout.size - len(layout.trailer))
                    copies += [streams.submit(self._copy, name, piece, file) for piece in layout.pieces]
                for copy in copies:
                    copy.result()
        finally:
            self._folder.note_received(sum(self._received))

    @contextmanager
    def _connect(self, donor: Address) -> Iterator[EncryptedConnection]:
        with socket.create_connection(donor, HANDSHAKE.total_seconds()) as link:
            yield EncryptedConnection(link, self._key, _FRAME_BYTES, HANDSHAKE, dialled=True)

    def _receive(self, connection: EncryptedConnection) -> memoryview:
        _, payload = connection.receive()
        self._received.append(len(payload))
        return payload

    def _lay_out(self, name: str, donors: Sequence[Address]) -> _CopyLayout:
        """Ask the donors about their files. Those that don't answer are left out, unless none does."""
        sizes: dict[Address, int] = {}
        bounds: dict[Address, list[int]] = {}
        for donor in donors:
            try:
                with self._connect(donor) as connection:
                    connection.send(_BOUNDS, name.encode())
                    sizes[donor] = int(bytes(self._receive(connection)))
                    donor_bounds = json.loads(bytes(self._receive(connection))) if len(donors) > 1 else []
                    if donor_bounds:
                        bounds[donor] = donor_bounds
            except OSError:
                if not sizes and donor == donors[-1]:
                    raise

        # The donors can share the work only if their files have equally many entries.
        entry_counts = {len(offsets) for offsets in bounds.values()}
        if len(entry_counts) == 1:
            return divide(bounds)
        donor, size = next(iter(sizes.items()))
        return _CopyLayout([_Piece(donor, 0, size, 0)])

    def _copy(self, name: str, piece: _Piece, file: IO[bytes]) -> None:
        offset = piece.at
        end = piece.at + piece.end - piece.begin
        with self._connect(piece.donor) as connection:
            connection.send(_RANGE, _SPAN.pack(piece.begin, piece.end) + name.encode())
            self._receive(connection)  # the file's size, which we know
            frame = self._receive(connection)
            while frame and offset + len(frame) <= end:
                _write_at(file, frame, offset)
                offset += len(frame)
                frame = self._receive(connection)
        if frame or offset != end:  # the donor has sent too much, or too little
            raise OSError(f"{name} has changed its size on {piece.donor[0]}")


def _write_at(file: IO[bytes], data: bytes | memoryview, offset: int) -> None:
    if os.pwrite(file.fileno(), data, offset) != len(data):
        raise OSError("a file of the rescue was written only in part")
