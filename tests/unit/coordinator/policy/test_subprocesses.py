"""Commands of the runner: their documents, their deadlines, their end."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

from cw_snapshot.coordinator.policy import subprocesses
from cw_snapshot.coordinator.policy.subprocesses import CommandResult

LONG = timedelta(minutes=1)


def run(code: str, limit: timedelta = LONG, given: dict[str, str] | None = None) -> CommandResult:
    return asyncio.run(subprocesses.run([sys.executable, "-I", "-c", code], dict(os.environ), limit, given))


def test_what_a_command_says() -> None:
    done = run("import sys; print(sys.stdin.read())", given={"snapshot": "S"})
    assert (done.code, done.document) == (0, {"snapshot": "S"})
    failed = run('import sys; print(\'{"code": "busy", "message": "m", "evidence": ["e"]}\'); sys.exit(3)')
    assert (failed.code, failed.error, failed.message) == (3, "busy", "m; e")
    silent = run("import sys; print('no document'); sys.exit('why')")
    assert (silent.error, silent.message) == ("exit-1", "why")
    assert CommandResult(-9, {}, "preflight ...").message == "killed by signal 9; preflight ..."
    nothing = asyncio.run(subprocesses.run(["/nowhere"], {}, LONG))
    assert "No such file" in nothing.message


def test_one_that_takes_too_long_may_clean_up() -> None:
    code = (
        "import signal, sys, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: (print('{\"cleaned\": 1}'), sys.exit(4)))\n"
        "time.sleep(1000)"
    )
    done = run(code, timedelta(seconds=1))
    assert done.timed_out
    assert done.error == "timeout"


def test_one_that_does_not_want_to_end() -> None:
    """Such as a hook that waits for a file server."""
    words = ["/bin/sh", "-c", "while :; do sleep 1; done"]
    second = timedelta(seconds=1)
    before = signal.signal(signal.SIGTERM, signal.SIG_IGN)  # it inherits this; a trap might come too late
    try:
        done = asyncio.run(subprocesses.run(words, dict(os.environ), second, patience=second))
    finally:
        signal.signal(signal.SIGTERM, before)
    assert (done.timed_out, done.code) == (True, -signal.SIGKILL)


def test_one_whose_run_is_cancelled_is_awaited(tmp_path: Path) -> None:
    code = (
        "import signal, sys, time, pathlib\n"
        f"folder = pathlib.Path({str(tmp_path)!r})\n"
        "signal.signal(signal.SIGTERM, lambda *_: ((folder / 'cleaned').touch(), sys.exit(4)))\n"
        "sys.stdin.read()\n"  # ends once asyncio has finished the start; a cancellation before that kills
        "(folder / 'ready').touch()\n"
        "time.sleep(1000)"
    )

    async def cancelled() -> None:
        task = asyncio.create_task(
            subprocesses.run([sys.executable, "-I", "-c", code], dict(os.environ), LONG)
        )
        while not (tmp_path / "ready").exists():
            await asyncio.sleep(0.01)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    begun = time.monotonic()
    asyncio.run(cancelled())
    assert (tmp_path / "cleaned").exists()
    assert time.monotonic() - begun < 50


def test_one_that_talks_much_fills_no_memory() -> None:
    """Of a hook that prints for as long as it is let the end is kept."""
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    done = run(
        "import os, sys\n"
        "for _ in range(400): os.write(1, b'x' * (1 << 20)); os.write(2, b'y' * (1 << 16))\n"
        "sys.exit('why')"
    )
    assert done.stderr_tail.endswith("ywhy\n")
    assert len(done.stderr_tail) == 2000
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 200 << 10, "KiB"


def test_a_script_says_on_stdout_what_is_wrong() -> None:
    assert run("import sys; print('the disk is busy'); sys.exit(1)").message == "the disk is busy"


def test_whom_it_leaves_behind_is_not_awaited(tmp_path: Path) -> None:
    """A hook may start a daemon, which keeps its output open."""
    pid = tmp_path / "pid"
    done = asyncio.run(
        subprocesses.run(["/bin/sh", "-c", f"sleep 600 & echo $! > {pid}"], dict(os.environ), LONG)
    )
    left = int(pid.read_text())
    try:
        assert (done.code, done.timed_out) == (0, False)
        os.kill(left, 0)  # it lives
    finally:
        os.kill(left, signal.SIGKILL)
