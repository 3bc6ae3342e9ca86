"""Starts the process for a connection in milliseconds, as a fork of a spawner (`spawner.py`).

A new Python would spend about a second on imports, for which a preempted container has to wait.

The agent and the fork share one socket. It first carries the connection, and afterwards nothing. When the
agent's end closes, the kernel kills the fork, even one that is stopped. So it dies with the agent, as a child
of the agent would, and outlives the spawner.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial

from cw_snapshot._system.launcher import python_module
from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.node import spawner
from cw_snapshot.coordinator.node.quotas.connections import SLOTS_VARIABLE

_SPAWNER_CHECK = timedelta(seconds=30)
_MESSAGE = b"connection"


class ForkedHandlers:
    """A `HandlerStarter` for a module whose program calls :func:`run`.

    :param needs: the modules to import ahead. Importing them must start no thread.
    """

    def __init__(self, module: str, environment: Mapping[str, str], needs: Iterable[str]) -> None:
        self._launcher = spawner.WorkerLauncher(python_module(module), "", environment)
        self._launcher.keep_ready(needs, lambda: False, after=timedelta(), every=_SPAWNER_CHECK)

    @contextmanager
    def __call__(self, client: socket.socket, slots_fd: int) -> Iterator[int]:
        agent_end, handler_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with agent_end:
            with handler_end:
                # Before the fork exists: a message that came later could kill it.
                socket.send_fds(agent_end, [_MESSAGE], [client.fileno(), slots_fd])
                handler = self._launcher.start(handler_end)
            try:
                yield handler.pid
            finally:
                handler.reap_in_background()


def run(handle: Callable[[socket.socket], None]) -> int:
    """Be the spawner, and in each of its forks `handle` one connection. Return the exit status."""
    forbid_core_dumps()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # the spawner is in the agent's process group
    arguments = sys.argv[1:]
    main = partial(_handle_connection, handle)
    return spawner.serve(arguments, main, ()) if arguments[0] == spawner.SPAWNER else main(arguments)


def _handle_connection(handle: Callable[[socket.socket], None], arguments: Sequence[str]) -> int:
    os.setsid()
    agent = socket.socket(fileno=int(arguments[0]))
    _, (client_fd, slots_fd), _, _ = socket.recv_fds(agent, len(_MESSAGE), 2)
    for fd in (agent.fileno(), client_fd, slots_fd):
        os.set_inheritable(fd, False)
    _die_at_hangup(agent.detach())
    os.environ[SLOTS_VARIABLE] = str(slots_fd)
    handle(socket.socket(fileno=client_fd))
    return 0


def _die_at_hangup(fd: int) -> None:
    """Have the kernel send SIGKILL in place of SIGIO (fcntl(2), F_SETSIG)."""
    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(fd, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_ASYNC)
    hangup = select.poll()
    hangup.register(fd, select.POLLIN)
    if hangup.poll(0):  # it came before, so no signal will
        os._exit(1)
