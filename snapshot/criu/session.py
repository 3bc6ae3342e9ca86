"""Drives one dump or restore over criu's RPC interface (`criu swrk`), with its callbacks.

The socket is SOCK_SEQPACKET with one protobuf message per datagram (criu/cr-service.c). criu calls back at
every stage and waits until we answer. That is how a tree is held frozen, or half restored, until the job's
other trees are ready. Refusing a callback is the clean way to abort; criu is killed only by
:meth:`CriuSession.kill`, which may harm the job.

The callbacks that we use: at `query-ext-files` (RPC only) all processes are frozen and nothing is dumped yet;
`network-lock` can't serve for that, since criu skips it in the host's network namespace. At `post-dump` the
dump can still be aborted. At `post-restore` all sockets exist, in TCP repair mode.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot._system.launcher import NULL, HelperMode, HelperProcess, helper_socket
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu.binary import rpc

_DATAGRAM_BYTES = 1 << 20
_REAP_SECONDS = 10


class CriuFailedError(CwError):
    """criu could not {what}.

    Fix: the lines above come from criu; docs/troubleshooting.md explains criu's common messages. Set
    CW_SNAPSHOT_CRIU_LOG_LEVEL=4 to log every step.
    """

    code = "criu-failed"
    exit_code = ExitCode.ABORTED


class CriuDiedError(CwError):
    """criu ended unexpectedly while trying to {what}.

    Fix: watch the job: its sockets may be left in TCP repair mode, where calls fail with EPERM. If the job
    fails, restore it from its last snapshot.
    """

    code = "criu-died"
    exit_code = ExitCode.HARMED


class RestoringCriuDiedError(CriuDiedError):
    """criu ended unexpectedly while trying to {what}; the partly restored tree was removed.

    Fix: restore again; if it happens again, the machine may be short of memory.
    """

    code = "restoring-criu-died"
    exit_code = ExitCode.ABORTED


class CriuTimeoutError(CwError):
    """criu did not reach `{stage}` within {seconds:.1f} s.

    Fix: criu's log shows where it hangs; `take --max-pause` (setting `max_pause`) raises the limit.
    """

    code = "criu-timeout"
    exit_code = ExitCode.ABORTED


@dataclass(frozen=True, slots=True)
class CriuCallback:
    """A callback from criu, which waits at this stage until it is answered."""

    stage: str
    pid: int
    """Pid of the restored root in its own namespace, if criu reports it; else 0."""


@dataclass(frozen=True, slots=True)
class CriuResult:
    """criu's final response."""

    success: bool
    errno: int
    message: str


class CriuSession:
    """The RPC connection to a running `criu swrk`.

    :param connection: our end of its socket.
    :param what: an action such as "dump the job", for messages.
    :param log: criu's log, for messages.
    :param process: the started program, if it is our child.
    :param death: the error to raise if criu dies.
    """

    def __init__(
        self,
        connection: socket.socket,
        *,
        what: str,
        log: Path,
        process: HelperProcess | None = None,
        death: type[CriuDiedError] = CriuDiedError,
    ) -> None:
        self._process = process
        self._connection = connection
        self._what = what
        self._log = log
        self._rpc = rpc()
        self._death_error = death
        self._is_warming_up = False
        self._ended = False
        """Whether criu has sent its final response, or died."""
        self.died = False
        """Whether criu exited without a final response or had to be killed."""

    @property
    def pid(self) -> int:
        """The pid of the process that we started to run criu, which leads criu's process group."""
        assert self._process is not None
        return self._process.pid

    def fileno(self) -> int:
        """Return a descriptor that is readable when criu's next callback or its final response can be read
        without waiting.
        """
        return self._connection.fileno()

    def request(self, kind: str, options: Any) -> None:
        """Ask criu for a dump or restore. `kind` is `DUMP` or `RESTORE`, and `options` a
        `criu_opts` message.
        """
        self._send(self._rpc.criu_req(type=self._rpc.criu_req_type.Value(kind), opts=options))

    def warm_up(self, limit: timedelta) -> None:
        """Wait until criu has started, and have it probe and cache the kernel's features in the background,
        so that the dump or restore need not (criu/cr-service.c, handle_feature_check). Call :meth:`wait_warm`
        before :meth:`request`.
        """
        self._ask(type=self._rpc.VERSION)
        self.wait_warm(limit)
        self._ask(type=self._rpc.FEATURE_CHECK, features=self._rpc.criu_features(mem_track=False))

    def _ask(self, **question: Any) -> None:
        self._send(self._rpc.criu_req(keep_open=True, **question))
        self._is_warming_up = True

    def wait_warm(self, limit: timedelta) -> None:
        """Wait for criu's answer to the check of kernel features that :meth:`warm_up` requested, if it is
        outstanding.

        :raises CriuFailedError: criu can't work on this kernel.
        """
        if self._is_warming_up:
            self.finish(limit)
            # That response has ended only the warm-up. criu now waits for the next request.
            self._is_warming_up = False
            self._ended = False

    def _send(self, message: Any) -> None:
        try:
            self._connection.send(message.SerializeToString())
        except OSError as error:
            raise self.mark_dead() from error

    def mark_dead(self) -> CriuDiedError:
        """Mark criu as dead and return the error to raise. Nothing more is sent to it."""
        self._ended = True
        self.died = True
        return self._death_error(what=self._what, evidence=criu_errors(self._log))

    def next(self, stage: str, limit: timedelta) -> CriuCallback | CriuResult:
        """Wait for criu's next callback or its final response, and return it. `stage` names the expected
        callback, for the error message after a timeout.
        """
        # A timeout of 0 would make the socket non-blocking.
        self._connection.settimeout(max(limit.total_seconds(), 0.001))
        try:
            datagram = self._receive()
        except TimeoutError as error:
            raise CriuTimeoutError(stage=stage, seconds=limit.total_seconds()) from error
        except OSError as error:
            raise self.mark_dead() from error
        if not datagram:
            raise self.mark_dead()
        answer = self._rpc.criu_resp()
        answer.ParseFromString(datagram)
        if answer.type == self._rpc.NOTIFY:
            return CriuCallback(answer.notify.script, answer.notify.pid)
        self._ended = True
        return CriuResult(answer.success, answer.cr_errno, answer.cr_errmsg)

    def _receive(self) -> bytes:
        try:
            return self._connection.recv(_DATAGRAM_BYTES)
        except ConnectionResetError:
            # criu exited without reading all we sent. The kernel reports that first, then delivers the final
            # response (unix_release_sock in net/unix/af_unix.c).
            return self._connection.recv(_DATAGRAM_BYTES)

    def answer(self, go_on: bool) -> None:
        """Answer a callback: let criu continue, or make it abort."""
        self._send(self._rpc.criu_req(type=self._rpc.NOTIFY, notify_success=go_on))

    def run_until(self, stage: str, limit: timedelta) -> CriuCallback:
        """Let criu continue at each of its callbacks until the one named `stage`. Return that one unanswered,
        so that criu waits there.

        :raises CriuFailedError: criu ended first.
        """
        while True:
            event = self.next(stage, limit)
            if isinstance(event, CriuResult):
                raise self.failure(event)
            if event.stage == stage:
                return event
            self.answer(True)

    def finish(self, limit: timedelta) -> None:
        """Let criu continue at each of its remaining callbacks, and wait until it reports success.

        :raises CriuFailedError: criu failed.
        """
        event = self.next("the end", limit)
        while isinstance(event, CriuCallback):
            self.answer(True)
            event = self.next("the end", limit)
        if not event.success:
            raise self.failure(event)

    def abort(self, limit: timedelta) -> None:
        """Make criu abort at its current callback, and wait until it has.

        :raises CriuDiedError: it died instead.
        """
        if self._ended:
            return
        refusal = self._rpc.criu_req(type=self._rpc.NOTIFY, notify_success=False).SerializeToString()
        event: CriuCallback | CriuResult | None = None
        while not isinstance(event, CriuResult):
            # If we were interrupted, criu may not have called back yet. It then applies our first answer to
            # its next callback, and may be gone by the time we answer that one.
            with suppress(OSError):
                self._connection.send(refusal)
            event = self.next("the end", limit)

    def failure(self, outcome: CriuResult) -> CriuFailedError:
        errors = criu_errors(self._log) or [outcome.message or f"errno {outcome.errno}"]
        return CriuFailedError(what=self._what, evidence=errors)

    def close(self) -> None:
        """Close the connection and reap criu. If criu is still working, it then aborts without harming the
        job.
        """
        self._connection.close()
        if self._process is not None:
            try:
                self._process.wait(_REAP_SECONDS)
            except subprocess.TimeoutExpired:
                self.kill()

    def kill(self) -> None:
        """Kill criu as a last resort. In the middle of a dump, that leaves the job's TCP sockets in repair
        mode, in which the job's calls on them fail.
        """
        if self._process is None:
            return
        self.died = True
        self._process.end_group()  # nsenter forks before it becomes criu


def start_criu(
    command: Sequence[str],
    *,
    environment: Mapping[str, str],
    pass_fds: Sequence[int],
    what: str,
    log: Path,
) -> CriuSession:
    """Start criu as an RPC server, and return the session with it. `command` ends in `swrk`; the descriptor
    number of criu's end of a new socket pair is appended.

    criu gets only `environment`, none of our variables: it would load configuration files through
    CRIU_CONFIG_FILE and HOME.
    """
    with helper_socket(socket.SOCK_SEQPACKET) as (our_end, criu_fd):
        process = HelperProcess(
            "criu",
            [*command, str(criu_fd)],
            HelperMode.PRIVATE_SESSION,
            stdio=(NULL, NULL, NULL),
            fds=[*pass_fds, criu_fd],
            env=environment,
        )
    return CriuSession(our_end, what=what, log=log, process=process)


_HARMLESS = ("Can't setup RLIMIT_NOFILE", "Could not process rule", "Dumping FAILED", "Restoring FAILED")
_ERROR_LINES = 8


def criu_errors(log: Path) -> list[str]:
    """Return the lines of criu's log that say what went wrong, without errors that are known to be harmless.

    The first error that criu reports over RPC is often a harmless one: it complains about a missing
    CAP_SYS_RESOURCE before it does anything.
    """
    try:
        text = log.read_text(errors="replace")
    except OSError:
        return []
    lines = [line for line in text.splitlines() if "Error (" in line]
    errors = [line for line in lines if not any(harmless in line for harmless in _HARMLESS)]
    # Remove the timestamp, such as "(00.012345) ".
    return [line.split(") ", 1)[-1] if line.startswith("(") else line for line in errors[:_ERROR_LINES]]
