"""Operations for tests of the commands that look at them: recorded as any, but they only wait."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_WAITS = """
import os, signal, sys, time
from pathlib import Path
from cw_snapshot.coordinator.host import signals
from cw_snapshot.coordinator.records.operations import publisher
from cw_snapshot.coordinator.records.operations.recording import operation
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, defer_signals, interruptible
from cw_snapshot.coordinator.host.signals import recovery_signals
from cw_snapshot.coordinator.node.phases.take_errors import TakeAbortedError

# A busy machine needs time to record the outcome before a recovery's next signal, and to publish it.
signals._RECOVERY_PAUSES = (10.0,) * len(signals._RECOVERY_PAUSES)
publisher._PATIENCE_SECONDS = 60
settings = Settings(state_dir=Path(sys.argv[1]), cluster=Path(sys.argv[4]) if sys.argv[4] else None)
with interruptible(), operation(settings, "take", sys.argv[2], {}, nodes=["n1", "n2"]) as op:
    op.phase("pages")
    op.progress(25, 100, "n1")
    op.progress(0, 100, "n2")
    if sys.argv[3] != "hears":
        defer_signals()
    if sys.argv[3] == "stuck":
        signal.signal(recovery_signals(os.getpid(), 0)[0][0], signal.SIG_IGN)
    try:
        print(op.id, flush=True)  # from now on it may be interrupted
        sys.stdin.read(1)
    except InterruptedBySignalError as error:
        raise TakeAbortedError(cause=error.message, fix="take again.") from error
"""


@contextmanager
def running(
    state: Path, job: str, hears: str = "hears", cluster: Path | None = None
) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """An operation's id and its command. It goes on until its stdin says something or ends, or a signal
    comes; a `deaf` one hears no signal, as one that is about to succeed. A `stuck` one does not even hear a
    recovery."""
    with subprocess.Popen(
        [sys.executable, "-c", _WAITS, state, job, hears, cluster or ""],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as command:
        assert command.stdout is not None
        try:
            yield command.stdout.readline().strip(), command
        finally:
            command.kill()
