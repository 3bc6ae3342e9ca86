"""A rank's connections for the gate: the barrier of all ranks before each optimizer step (`step_gate.py`).

Each connection carries messages in one direction. A rank has at most 2 * log2(ranks) + 2 of them.

Invariant: no call here waits for ever, and none fails but with `GateOffError`. The caller then turns the gate
off for good: the job trains on without the barrier, and without same-step recovery.

To tell a dead rank from one that will never come to the gate, each rank sends a sign of life whenever it has
sent nothing for a second.

    the awaited rank                           this rank
    waits too, at the gate or for a recovery   waits on
    is alive, and busy with something else     raises after `patience` seconds
    has turned its gate off                    raises at once
    is silent, or its connection has ended     waits for a recovery, and raises if none comes
"""

from __future__ import annotations

import atexit
import os
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress

from .. import waiting

_HEADER = struct.Struct("<BQ")
"""A message's kind, and the length of what follows."""
_DATA, _BUSY, _WAITING, _OFF = range(4)
"""The kinds of messages. `_BUSY` and `_WAITING` are signs of life: `_WAITING` if the sender waits at the gate
or for a recovery, and otherwise `_BUSY`.
"""
_RECEIVE_BYTES = 1 << 18
_SIGN_SECONDS = 1.0
_SILENT_SECONDS = 5.0
_POLL_SECONDS = 0.25
"""Time is counted in polls, so that it stands still while a take or migration has stopped the process."""


class GateOffError(Exception):
    """The ranks no longer meet at the gate. The message says why."""


class PeerLinks:
    """The sockets to and from a rank's peers. Only its main thread calls `send` and `receive`."""

    def __init__(self, outgoing: Mapping[int, socket.socket], incoming: Mapping[int, socket.socket]) -> None:
        self._outgoing = dict(outgoing)
        self._incoming = dict(incoming)
        self._unsent = {rank: bytearray() for rank in outgoing}
        self._unread = {rank: bytearray() for rank in incoming}
        self._sent_at = time.monotonic()
        self._send_lock = threading.Lock()
        self._receiving = False
        self._is_off = False
        self.dying = False
        """Set when a signal ends the rank at the gate. Its peers must see a death, not an orderly end."""
        for link in (*outgoing.values(), *incoming.values()):
            link.setblocking(False)
        threading.Thread(target=self._send_signs_of_life, name="cw-same-step-gate", daemon=True).start()
        atexit.register(self._at_exit)
        os.register_at_fork(after_in_child=self._close_in_child)

    def send(self, rank: int, payload: bytes) -> None:
        """Queue a message. What the socket does not take now is sent while `receive` waits."""
        with self._send_lock:
            self._queue(rank, _DATA, payload)

    def receive(self, rank: int, patience: float) -> bytes:
        """Return the next message of a rank.

        :param patience: the seconds for which that rank may be alive and busy with something else.
        :raises GateOffError: it has turned its gate off, has not come, or is gone and was not recovered.
        """
        self._receiving = True
        try:
            return self._receive(rank, patience)
        finally:
            self._receiving = False

    def turn_off(self, why: str) -> None:
        """Tell the ranks that wait for us not to, and close the connections."""
        if self._is_off:
            return
        with self._send_lock:
            for rank in list(self._outgoing):
                self._queue(rank, _OFF, why.encode(errors="replace"))
            self._is_off = True
        for link in self._incoming.values():
            link.close()

    def _receive(self, rank: int, patience: float) -> bytes:
        busy_for = 0.0
        silent_for = 0.0
        last_sign = _BUSY
        while True:
            while message := self._pop_message(rank):
                kind, payload = message
                if kind == _DATA:
                    return payload
                if kind == _OFF:
                    raise GateOffError(payload.decode(errors="replace"))
                last_sign = kind
                if kind == _WAITING:
                    busy_for = 0.0
                # Check the patience only when `_BUSY` arrives, which proves that the rank is alive. If it has
                # died since its last sign, we must wait for a recovery instead.
                elif busy_for > patience:
                    raise GateOffError(
                        f"rank {rank} has not called the optimizer within {patience:.0f} s of another rank"
                    )
            waited, has_new_bytes = self._exchange_bytes(rank)
            silent_for = 0.0 if has_new_bytes else silent_for + waited
            seems_busy = last_sign == _BUSY and silent_for < _SILENT_SECONDS
            if seems_busy:
                busy_for += waited
            if silent_for > max(waiting.seconds(), patience, _SILENT_SECONDS):
                # The silence has lasted as long as a wait for a recovery, so this process must not wait
                # again.
                waiting.give_up()
                raise GateOffError(f"rank {rank} has not answered for {silent_for:.0f} s")

    def _pop_message(self, rank: int) -> tuple[int, bytes] | None:
        unread = self._unread[rank]
        if len(unread) < _HEADER.size:
            return None
        kind, length = _HEADER.unpack_from(unread)
        end = _HEADER.size + length
        if len(unread) < end:
            return None
        payload = bytes(unread[_HEADER.size : end])
        del unread[:end]
        return kind, payload

    def _exchange_bytes(self, rank: int) -> tuple[float, bool]:
        """Send and receive what is possible. Return the seconds waited, and whether the rank was heard."""
        link = self._incoming[rank]
        poll = select.poll()
        poll.register(link, select.POLLIN)
        with self._send_lock:
            for peer, outgoing in self._outgoing.items():
                if self._unsent[peer]:
                    poll.register(outgoing, select.POLLOUT)
        started_at = time.monotonic()
        poll.poll(_POLL_SECONDS * 1e3)
        waited = min(time.monotonic() - started_at, _POLL_SECONDS)
        with self._send_lock:
            self._flush_all()
        try:
            chunk = link.recv(_RECEIVE_BYTES)
        except BlockingIOError:
            return waited, False
        except OSError:
            chunk = b""
        if not chunk:
            waiting.await_recovery(f"rank {rank} is gone")
            raise GateOffError(f"the connection to rank {rank} is lost")
        self._unread[rank] += chunk
        return waited, True

    def _queue(self, rank: int, kind: int, payload: bytes) -> None:
        if rank in self._outgoing:
            self._unsent[rank] += _HEADER.pack(kind, len(payload)) + payload
            self._sent_at = time.monotonic()
            self._flush(rank)

    def _flush_all(self) -> None:
        for rank in [rank for rank in self._outgoing if self._unsent[rank]]:
            self._flush(rank)

    def _flush(self, rank: int) -> None:
        unsent = self._unsent[rank]
        try:
            sent_bytes = self._outgoing[rank].send(unsent, socket.MSG_NOSIGNAL)
            del unsent[:sent_bytes]
        except BlockingIOError:
            pass
        except OSError:  # the peer has turned its gate off, or is dead; whoever waits for it finds out which
            self._outgoing.pop(rank).close()

    def _send_signs_of_life(self) -> None:
        """Send the signs of life. Once the gate is off, close each connection when its last bytes are out."""
        while self._outgoing:
            time.sleep(_SIGN_SECONDS)
            with self._send_lock:
                self._flush_all()
                is_due = time.monotonic() - self._sent_at > _SIGN_SECONDS / 2
                kind = _WAITING if self._receiving or waiting.is_waiting() else _BUSY
                flushed_ranks = [rank for rank in self._outgoing if not self._unsent[rank]]
                for rank in flushed_ranks:
                    if self._is_off:
                        self._outgoing.pop(rank).close()
                    elif is_due:
                        self._queue(rank, kind, b"")

    def _at_exit(self) -> None:
        """Turn the gate off at an orderly exit.

        After a crash the connections just end, so that the other ranks wait for a recovery.
        """
        has_crashed = hasattr(sys, "last_value")  # Python sets it for an uncaught exception
        if not self.dying and not has_crashed:
            self.turn_off("a rank has ended before the others")

    def _close_in_child(self) -> None:
        """Close the sockets in a child, such as a loader's worker. They would hide the rank's death."""
        self._is_off = True
        for link in (*self._outgoing.values(), *self._incoming.values()):
            with suppress(OSError):
                link.close()
