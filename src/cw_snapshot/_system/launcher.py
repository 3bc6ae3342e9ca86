"""Starts and ends our own helper programs, in Python and in C."""

from __future__ import annotations

import logging
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from typing import IO, Any

PIPE = subprocess.PIPE
NULL = subprocess.DEVNULL
INHERIT = None
"""The helper shares our stream. Whoever reads that to its end then also waits for the helper."""
_Stream = int | IO[Any] | None
_log = logging.getLogger(__name__)


class HelperMode(Enum):
    """How far a helper is detached from this process."""

    ATTACHED = auto()
    """In our process group, so it gets the terminal's Ctrl-C and Ctrl-Z with us."""
    SESSION = auto()
    """In a session of its own, which signals to our group don't reach."""
    PRIVATE_SESSION = auto()
    """As SESSION, and no other user may read the files that it creates."""
    DAEMON = auto()
    """As SESSION, and in the root folder, so that it keeps no mount busy if it outlives us."""
    GROUP_LEADER = auto()
    """In the root folder, and in a new process group of our session, which our other children can join."""


_POPEN_OPTIONS: dict[HelperMode, dict[str, Any]] = {
    HelperMode.ATTACHED: {},
    HelperMode.SESSION: {"start_new_session": True},
    HelperMode.PRIVATE_SESSION: {"start_new_session": True, "umask": 0o077},
    HelperMode.DAEMON: {"start_new_session": True, "cwd": "/"},
    HelperMode.GROUP_LEADER: {"process_group": 0, "cwd": "/"},
}


def isolated_python(*words: object) -> tuple[str, ...]:
    """Return a command line for our Python, which loads no code from PYTHONPATH or the current folder."""
    return (sys.executable, "-I", *map(str, words))


def python_module(module: str, *arguments: object) -> tuple[str, ...]:
    """Return the command line that runs one of our modules."""
    return isolated_python("-m", module, *arguments)


def bare_python(*words: object) -> tuple[str, ...]:
    """Return the command line for a script that needs only the standard library, and so starts sooner."""
    return isolated_python("-S", *words)


@contextmanager
def helper_socket(kind: int = socket.SOCK_STREAM) -> Iterator[tuple[socket.socket, int]]:
    """Yield our end of a socket pair, and the descriptor for the helper that the block starts.

    That descriptor is closed afterwards, so that we notice the helper's death. Ours is if the block fails.
    """
    our_end, helper_end = socket.socketpair(type=kind)
    with helper_end:
        try:
            yield our_end, helper_end.fileno()
        except BaseException:
            our_end.close()
            raise


class HelperProcess(subprocess.Popen[bytes]):
    """A started helper. Its start and its exit status are logged at `debug`.

    :param name: names it in the log, which gets neither arguments nor environment: they may hold secrets.
    :param stdio: its stdin, stdout and stderr. Each is PIPE, NULL, INHERIT, a file or a descriptor.
    :param fds: further descriptors that it inherits, under the same numbers.
    :param env: its whole environment; None for ours.
    :raises OSError: it can't be started.
    """

    # Each is None unless it was given as PIPE, which its user knows without a check.
    stdin: IO[bytes]
    stdout: IO[bytes]
    stderr: IO[bytes]

    def __init__(
        self,
        name: str,
        command: Sequence[str | os.PathLike[str]],
        mode: HelperMode = HelperMode.ATTACHED,
        *,
        stdio: tuple[_Stream, _Stream, _Stream] = (PIPE, PIPE, INHERIT),
        fds: Collection[int] = (),
        env: Mapping[str, str] | None = None,
    ) -> None:
        self._name = name
        self._exit_is_logged = False
        stdin, stdout, stderr = stdio
        options = _POPEN_OPTIONS[mode]
        try:
            super().__init__(
                command, stdin=stdin, stdout=stdout, stderr=stderr, pass_fds=fds, env=env, **options
            )
        except OSError as error:
            _log.info("%s can't be started: %s", name, error.strerror)
            raise
        _log.debug("started %s as pid %d", name, self.pid)

    def send(self, data: bytes) -> None:
        """Write to its stdin at once. Do nothing if it has died, or after :meth:`close_stdin`."""
        with suppress(BrokenPipeError, ValueError):
            self.stdin.write(data)
            self.stdin.flush()

    def close_stdin(self) -> None:
        """Let it read the end of its input, as it does when we die."""
        with suppress(BrokenPipeError):
            self.stdin.close()

    def wait(self, timeout: float | None = None) -> int:
        status = super().wait(timeout)
        if not self._exit_is_logged:
            self._exit_is_logged = True
            _log.debug("%s (pid %d) has ended with status %d", self._name, self.pid, status)
        return status

    def finish(
        self, request: bytes = b"", seconds: float | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        """Send `request`, and return its status and output once it exits. Kill it if we are interrupted.

        :raises subprocess.TimeoutExpired: it was killed after `seconds`.
        """
        with self:
            try:
                stdout, stderr = self.communicate(request, seconds)
            finally:
                self.kill()
        return subprocess.CompletedProcess(self.args, self.returncode, stdout, stderr)

    def end(self) -> None:
        """Kill it, wait for it, and close its pipes. Idempotent."""
        self.kill()
        self._reap()

    def end_group(self) -> None:
        """Kill the process group that it leads, and wait for it."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.wait()

    def reap_in_background(self) -> None:
        """Leave it to a thread to wait for its exit and to close its pipes."""
        threading.Thread(target=self._reap, name=self._name, daemon=True).start()

    def _reap(self) -> None:
        with suppress(BrokenPipeError), self:
            self.wait()

    def disown(self) -> None:
        """Let it outlive this process. From now on, nothing waits for it."""
        self.returncode = 0
        self._exit_is_logged = True
