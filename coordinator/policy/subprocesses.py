"""Runs a policy's commands as subprocesses, so that a failure of one affects neither the runner nor the
others.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from cw_snapshot._system.launcher import bare_python, python_module
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.messages import CommandReply
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import ExitCode

_STDOUT = 1
_STDERR = 2
CLI_ARGV = python_module("cw_snapshot.cli")
"""The start of the argv with which the policy runner runs a `cw-snapshot` command as a subprocess."""
_NICE = "import os, sys; os.nice(19); os.execv(sys.argv[1], sys.argv[1:])"
"""A Python program that runs its arguments at nice 19. Our container image has no nice(1)."""
LOW_PRIORITY_CLI_ARGV = bare_python("-c", _NICE, *CLI_ARGV)
"""The start of an argv that runs a `cw-snapshot` command at nice 19. It is for verifications, drills and
prunes, which would otherwise take CPU time from this node's jobs.
"""
_KILL_DELAY = 2 * deadlines.GIVE_UP
"""How long a subprocess of the policy runner gets between SIGTERM and SIGKILL. It is long because an aborted
take first resumes its job, for which criu may need a long time. If the take is killed, its guard resumes the
job.
"""
_MAX_STDERR = 2000
"""How many characters of a command's error output to keep."""
_MAX_STDOUT = 16 << 20
"""How many bytes of a command's stdout to keep; enough for the largest `--json` output of our commands."""
_DRAIN_TIMEOUT = timedelta(seconds=1)
"""How long to wait for the rest of a subprocess's output after it has exited. There is a limit because its
children may keep the pipes open.
"""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The exit status and output of a subprocess of the policy runner: one of our commands, or a hook."""

    code: int
    document: CommandReply
    """The command's --json output; empty if that was not a JSON object."""
    stderr_tail: str = ""
    """The tail of the command's stderr, or of its stdout if stderr is empty."""
    timed_out: bool = False
    printed: str = ""
    """The command's stdout."""

    @property
    def error(self) -> str:
        """Return the command's error code, as `--json` reports it."""
        if self.timed_out:
            return "timeout"
        return str(self.document.get("code") or f"exit-{self.code}")

    @property
    def message(self) -> str:
        reported = [self.document.get("message"), *self.document.get("evidence", [])]
        lines = [str(line) for line in reported if line] or self.stderr_tail.splitlines()[-3:]
        was_killed_by_others = self.code < 0 and not self.timed_out
        if was_killed_by_others and not self.document:
            lines.insert(0, f"killed by signal {-self.code}")
        return "; ".join(merge_lines(lines)) or f"exit status {self.code}"

    @property
    def fix(self) -> str:
        return str(self.document.get("fix") or "")


class _OutputCollector(asyncio.SubprocessProtocol):
    """Keeps the tail of a command's output, whose size is unbounded."""

    def __init__(self) -> None:
        self._output = {_STDOUT: bytearray(), _STDERR: bytearray()}
        self.exited = asyncio.Event()
        self.silent = asyncio.Event()
        """An event that is set once the subprocess has exited and its stdout and stderr pipes are closed."""

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        buffer = self._output[fd]
        most = _MAX_STDOUT if fd == _STDOUT else _MAX_STDERR
        buffer += data
        if len(buffer) > 2 * most:
            del buffer[:-most]

    def process_exited(self) -> None:
        self.exited.set()

    def connection_lost(self, _: Exception | None) -> None:
        self.silent.set()

    def result(self, code: int, *, timed_out: bool) -> CommandResult:
        stdout = self._output[_STDOUT]
        error_output = self._output[_STDERR] or stdout
        stderr_tail = error_output[-_MAX_STDERR:].decode(errors="replace")
        return CommandResult(
            code, json_document(bytes(stdout)), stderr_tail, timed_out, stdout.decode(errors="replace")
        )


async def run(
    words: Sequence[str],
    environment: Mapping[str, str],
    limit: timedelta,
    given: Mapping[str, object] | None = None,
    patience: timedelta = _KILL_DELAY,
) -> CommandResult:
    """Run a command, and return its exit status and output. If it exceeds the time `limit` or the call is
    cancelled, send it SIGTERM and wait for it to exit.

    :param given: a document to write to its stdin, as JSON.
    :param patience: how long to wait after SIGTERM before sending SIGKILL.
    """
    try:
        process, output = await asyncio.get_running_loop().subprocess_exec(
            _OutputCollector,
            *words,
            env=environment,
            # A Ctrl-C in the runner's terminal must reach only the runner, which decides what to abort.
            start_new_session=True,
        )
    except OSError as error:
        return CommandResult(int(ExitCode.USAGE), {}, f"{words[0]}: {error.strerror}")
    try:
        stdin = process.get_pipe_transport(0)
        assert isinstance(stdin, asyncio.WriteTransport)
        stdin.write(json.dumps(given or {}).encode())
        stdin.close()
        timed_out = not await _wait_for(output.exited, limit)
        if timed_out:
            await _terminate(process.get_pid(), output, patience)
        else:
            await _wait_for(output.silent, _DRAIN_TIMEOUT)
    except asyncio.CancelledError:
        await _terminate(process.get_pid(), output, patience)
        raise
    finally:
        process.close()
    return output.result(process.get_returncode() or 0, timed_out=timed_out)


async def _wait_for(event: asyncio.Event, limit: timedelta) -> bool:
    with dropping(TimeoutError):
        await asyncio.wait_for(event.wait(), limit.total_seconds())
    return event.is_set()


async def _terminate(group: int, output: _OutputCollector, patience: timedelta) -> None:
    """Send SIGTERM to a subprocess's process group, and SIGKILL if it has not ended within `patience`."""
    for signal_number, limit in ((signal.SIGTERM, patience), (signal.SIGKILL, deadlines.GO)):
        with dropping(ProcessLookupError):
            os.killpg(group, signal_number)
        if await _wait_for(output.silent, limit):
            return


def json_document(stdout: bytes) -> CommandReply:
    """Return what a command has printed with `--json`; empty if that is no JSON object."""
    with dropping(ValueError):
        document: CommandReply = json.loads(stdout)
        if isinstance(document, dict):
            return document
    return {}
