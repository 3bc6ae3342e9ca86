"""What a page worker and its parent send each other, whatever its task is.

Messages are pickled: both ends are this installation, and nobody else has their socket.
"""

from __future__ import annotations

import errno
import os
import socket
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

Result_co = TypeVar("Result_co", covariant=True)


class ParentLink:
    """A worker's end of the socket. Thread-safe."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._sending = threading.Lock()
        self._asking = threading.Lock()
        self._descriptors: dict[int, int] = {}

    def receive_descriptors(self, numbers: Iterable[int]) -> None:
        """Receive the descriptors that have these numbers in the parent."""
        with socket.socket(fileno=os.dup(self._connection.fileno())) as link:
            for number in numbers:
                _, received, _, _ = socket.recv_fds(link, bufsize=1, maxfds=1)
                if not received:
                    raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))  # the kernel has dropped it
                self._descriptors[number] = received[0]

    def descriptor(self, number: int) -> int:
        """Return this process's number for a descriptor of the parent. An inherited one has the same."""
        return self._descriptors.get(number, number)

    def tell(self, message: object) -> None:
        """Send a message that needs no answer."""
        with self._sending:
            self._connection.send(message)

    def ask(self, message: object) -> Any:
        """Send a message, and return the parent's answer."""
        with self._asking:
            self.tell(message)
            return self._connection.recv()


class WorkerTask(Protocol[Result_co]):
    """The work of one page worker. It is pickled; descriptors in it have the parent's numbers."""

    def run(self, parent: ParentLink) -> Result_co:
        """Do the work, in the worker's main thread, before it has any other."""
        ...


@dataclass(frozen=True)
class Assignment:
    """The first message that a worker gets."""

    task: WorkerTask[object]
    variables: Mapping[str, str] = field(repr=False)
    """The environment variables that may hold the store's credentials."""
    descriptors: tuple[int, ...] = ()
    """The parent's numbers of the descriptors that follow on the socket, each with one byte."""


@dataclass(frozen=True)
class TaskDone(Generic[Result_co]):
    """A worker's last message, if its task succeeded."""

    result: Result_co


@dataclass(frozen=True)
class TaskFailed:
    """A worker's last message, if its task failed."""

    error: Exception
