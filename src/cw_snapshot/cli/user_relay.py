"""Forwarding the output of an ordinary user's command from the agent to that user (`user_service.py`)."""

from __future__ import annotations

import os
import select
import signal
import socket
import time
from collections import deque
from contextlib import suppress

from cw_snapshot.cli.base import user_client as packets
from cw_snapshot.cli.base import user_limits
from cw_snapshot.errors import LimitError

_BACKLOG = 1 << 20
"""How many bytes of a command's output may wait for the user's client to read them. Beyond that, a command
that changes nothing is made to wait.
"""
_LARGEST_BACKLOG = 16 << 20
"""How many bytes of unread output make a user's client count as gone. This limit is for commands that change
something, which are never made to wait for their client.
"""


class OutputRelay:
    """Forwards the output of a command that the agent runs for an ordinary user to that user's client. It
    interrupts the command if the client asks for that or is gone.

    :param pipes: for each descriptor from which the command's output is read, the type byte of the packets
        that carry it to the client.
    :param is_read_only: the command changes nothing, so a slow client may slow it down.
    """

    def __init__(
        self, client: socket.socket, child: int, pipes: dict[int, bytes], *, is_read_only: bool
    ) -> None:
        self._client = client
        self._child = child
        self._pipes = pipes
        self._is_read_only = is_read_only
        self._unsent: deque[bytes] = deque()
        self._backlog = 0
        """The bytes in `_unsent`."""
        self._client_is_gone = False
        """The client has hung up, or we have given up on it. Further output is dropped."""
        self._interrupted = False
        """We have sent the command SIGINT, which we do only once."""
        self._stalled = False
        """We have given up on the client because it has read nothing for too long."""
        self._last_progress = time.monotonic()
        """The monotonic time at which the user's client last accepted a packet of output, or had none
        waiting. It shows when a client has stopped reading.
        """

    def until_end(self) -> int:
        """Forward output until the command ends. Return its exit status, or minus the signal that
        killed it.
        """
        self._client.setblocking(False)
        client = self._client.fileno()
        child_pidfd = os.pidfd_open(self._child)
        while True:
            ready = self._poll(child_pidfd)
            if child_pidfd in ready:
                os.close(child_pidfd)
                _, wait_status = os.waitpid(self._child, 0)
                return os.waitstatus_to_exitcode(wait_status)

            for fd in ready.keys() & self._pipes.keys():
                self._read(fd)
            self._send()
            if self._is_read_only:
                self._give_up_if_stalled()

            client_events = ready.get(client, 0)
            if client_events & select.POLLHUP or self._backlog > _LARGEST_BACKLOG:
                self._client_is_gone = True
            # After its request, any packet from the client counts as INTERRUPT.
            should_interrupt = self._client_is_gone or client_events & select.POLLIN
            if should_interrupt and not self._interrupted:
                self._interrupted = True
                os.kill(self._child, signal.SIGINT)

    def finish(self, status: int) -> None:
        """Send the remaining output and the exit status. The command has ended, so only this process waits
        for the client.
        """
        for fd in list(self._pipes):
            os.set_blocking(fd, False)  # a process that the command started may hold it
            with suppress(BlockingIOError):
                while fd in self._pipes:
                    self._read(fd)
        status_packet = packets.STATUS + b"%d" % status
        self._queue(status_packet)

        poller = select.poll()
        poller.register(self._client, select.POLLOUT)
        self._send()
        while self._unsent:
            poller.poll(self._timeout_ms())
            self._send()
            self._give_up_if_stalled()
        if self._stalled:
            self._report_stall(status_packet)

    def _poll(self, child_pidfd: int) -> dict[int, int]:
        """Wait for the command's end, its output or the client. Return the events by descriptor."""
        poller = select.poll()
        poller.register(child_pidfd, select.POLLIN)

        # While we don't read the command's pipes, they fill up and make it wait.
        is_throttled = self._is_read_only and self._backlog > _BACKLOG
        if not is_throttled:
            for fd in self._pipes:
                poller.register(fd, select.POLLIN)

        if not self._client_is_gone:
            # We notice the client's first packet but never read one, so a flood of packets costs nothing.
            events = 0 if self._interrupted else select.POLLIN
            if self._unsent:
                events |= select.POLLOUT
            poller.register(self._client.fileno(), events)
        return dict(poller.poll(self._timeout_ms() if self._is_read_only else None))

    def _timeout_ms(self) -> float | None:
        """Return how much longer the client may leave its output unread; None if no output waits."""
        seconds_left = self._last_progress + user_limits.UNREAD_SECONDS - time.monotonic()
        return max(0.0, seconds_left) * 1000 if self._unsent else None

    def _give_up_if_stalled(self) -> None:
        is_overdue = self._timeout_ms() == 0
        if is_overdue:
            self._client_is_gone = True
            self._stalled = True
            self._send()  # drops the unsent output

    def _report_stall(self, status: bytes) -> None:
        """Tell a client that has stopped reading, in case it reads again, that output was lost. A command
        that changes a job or snapshot keeps its exit status; one that only reads is reported as failed.
        """
        allowed = f"{user_limits.UNREAD_SECONDS:g} s"
        fix = "write the output to a file, and read it there."
        error = LimitError("time that a client reads nothing", allowed, "output was lost", fix)
        *_, text, refusal_status = user_limits.refusal(error)
        with suppress(OSError):
            # The send buffer is full. This makes room, since the kernel doubles the size that it is given.
            size = self._client.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
            self._client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size)
            self._client.send(text)
            self._client.send(refusal_status if self._is_read_only else status)

    def _queue(self, packet: bytes) -> None:
        if not self._unsent:
            self._last_progress = time.monotonic()
        self._unsent.append(packet)
        self._backlog += len(packet)

    def _read(self, fd: int) -> None:
        data = os.read(fd, packets.PACKET)
        if data:
            self._queue(self._pipes[fd] + data)
        else:
            del self._pipes[fd]

    def _send(self) -> None:
        while self._unsent:
            try:
                if not self._client_is_gone:
                    self._client.send(self._unsent[0])
            except BlockingIOError:
                return
            except OSError:
                self._client_is_gone = True
            self._backlog -= len(self._unsent.popleft())
            self._last_progress = time.monotonic()
