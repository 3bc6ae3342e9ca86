"""Start commands and lab agents as forks of a server that has already imported cw-snapshot.

Imports are most of what a command costs, and the tests start thousands of commands. `forked(COMMAND)` puts
`client.py` in front of a command line. The client passes its streams, environment, folder and namespaces to
`server.py`, and exits as the fork does. A client that differs from the server in anything else, such as its
limits, user or cgroup, executes the command itself.

A fork cannot show a fault of a command's start, such as an import that comes too late. So in the tests that
are marked `quick`, each pytest process starts its first agent afresh, and each command the first time that it
has these options. With `--no-prefork` everything starts afresh, as it always does in the demo.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cw_snapshot.lab import agents

_HERE = Path(__file__).parent
_ROOM_FOR_ARGUMENTS = " " * 4096
"""A fork overwrites the server's command line with its own."""
_ENVIRONMENT = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
"""The server's, from before any test has changed ours. numpy's threads would make forking unsafe."""
_ENVIRONMENT.pop("PYTHONUNBUFFERED", None)  # as conftest.py does, but after importing us

address: str | None = None
"""The server's socket, while the current test uses forks."""
_started: set[tuple[str, ...]] | None = None
"""The kinds of commands that have started afresh, while the current test forks only repeats."""


@contextmanager
def server() -> Iterator[str]:
    """Run a server, and yield its socket."""
    with tempfile.TemporaryDirectory(prefix="cw-prefork-") as folder:
        path = f"{folder}/socket"
        with subprocess.Popen(
            [sys.executable, "-I", _HERE / "server.py", path, _ROOM_FOR_ARGUMENTS],
            env=_ENVIRONMENT,
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as process:
            try:
                assert process.stdout.readline() == b"ready\n", "the prefork server did not start"
                yield path
            finally:
                process.kill()


def forked(command: Sequence[str | Path]) -> list[str | Path]:
    """Return a command line that does what `command` does, for a caller that only waits for its end.

    The process that it starts is the client: a signal to it does not reach the command, except that the
    command is killed when the client dies.

    :param command: `cw-snapshot ...`, `python [-I] -m MODULE ...` or `python SCRIPT ...`.
    """
    if not address or _claim_fresh_start(command):
        return [*command]
    return [sys.executable, *_client("wait"), *command]


def _claim_fresh_start(command: Sequence[str | Path]) -> bool:
    """Return True once for each kind of command, while the current test forks only repeats."""
    kind = _kind(command)
    if _started is None or kind in _started:
        return False
    _started.add(kind)
    return True


def _kind(command: Sequence[str | Path]) -> tuple[str, ...]:
    """Return the words of a command line without those that look like values: ids, nodes, paths, numbers."""
    return tuple(word for word in map(str, command) if re.fullmatch(r"[a-z_.-]+|/.*\.py", word))


def _client(mode: str) -> tuple[str, ...]:
    return "-IS", str(_HERE / "client.py"), str(address), mode


@contextmanager
def using(socket: str, *, started: set[tuple[str, ...]] | None = None) -> Iterator[None]:
    """Let `forked`, and the labs that this process brings up, use the server at `socket`.

    :param started: fork only these kinds of commands. Another kind starts afresh, and is then added. Agents
        are one kind.
    """
    start = agents._start

    def start_forked(*arguments: Any) -> subprocess.Popen[bytes]:
        if _claim_fresh_start(agents._AGENT):
            return start(*arguments)
        with patch.object(agents, "_AGENT", (*_client("agent"), sys.executable, *agents._AGENT)):
            process = start(*arguments)
        if (line := process.stdout.readline()) and int(line) != process.pid:
            process.wait()
            process.pid, process.returncode = int(line), None
        return process

    with (
        patch.object(agents, "_start", start_forked),
        patch(f"{__name__}.address", socket),
        patch(f"{__name__}._started", started),
    ):
        yield
