"""Jobs of a shape that a take could harm."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from tests.support.engine import Engine, consecutive, eventually, shadows_of, states
from tests.support.take_here import after, take_here

pytestmark = pytest.mark.root

SUBREAPER = """
import ctypes, itertools, os, time
assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0
for n in itertools.count():
    try: os.waitpid(-1, os.WNOHANG)
    except ChildProcessError: pass
    print(n, flush=True); time.sleep(0.02)
"""

CRASHES = """
import os, signal, time
signal.signal(signal.SIGUSR1, lambda *_: os._exit(42))
x = bytearray(range(256)) * (1 << 18)
print(1, flush=True)
while True: time.sleep(0.01)
"""


@pytest.mark.slow
def test_a_job_that_is_a_subreaper(engine: Engine) -> None:
    """Its shadows become its own children."""
    engine.job("reaper", [sys.executable, "-c", SUBREAPER])
    engine.wait_lines("reaper", 3)
    for _ in range(3):
        engine.take("reaper")
        root = engine.root("reaper")
        children = Path(f"/proc/{root}/task/{root}/children")
        eventually("no shadow is left", lambda children=children: not children.read_text(), 10)
    engine.stop("reaper")
    engine.restore("latest:reaper")
    assert consecutive(engine.wait_lines("reaper", 3)[-3:])


@pytest.mark.slow_cases("wipe")
@pytest.mark.parametrize("advice", ["dont", "wipe"])
def test_executable_memory_that_forks_leave_out(engine: Engine, built: dict[str, Path], advice: str) -> None:
    engine.job("odd", [built["odd_text"], advice])
    engine.wait_lines("odd", 3)
    engine.run("take", "odd")
    engine.wait_lines("odd", 5)
    engine.assert_clean()


@pytest.mark.slow
def test_a_job_that_crashes_right_after_the_pause(engine: Engine) -> None:
    """Its snapshot is the one that is needed."""
    for n in range(4):
        engine.job(f"crash{n}", [sys.executable, "-c", CRASHES])
        eventually("it began", lambda n=n: engine.log(f"crash{n}") == ["1"])
        with pytest.MonkeyPatch.context() as patch:
            after(patch, "shadow", partial(os.kill, engine.root(f"crash{n}"), signal.SIGUSR1))
            take_here(engine, f"crash{n}")
        assert engine.run("wait", f"crash{n}").code == 42
        engine.ok("verify", f"latest:crash{n}")
    engine.assert_clean()


@pytest.mark.slow
def test_two_takes_of_one_tree_under_two_names(engine: Engine) -> None:
    engine.counter()
    root = str(engine.root("counter"))
    for _ in range(5):
        takes = [
            engine.start("take", *words, stdout=-3, stderr=-3)
            for words in (["counter"], ["--pid", root], ["--pid", root, "other"])
        ]
        codes = sorted(take.wait(60) for take in takes)
        assert codes[0] == 0
        assert set(codes) <= {0, 3}
        engine.wait_lines("counter", 3)
    assert consecutive(engine.log("counter"))
    engine.assert_clean()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_interrupted_at_random(engine: Engine, number: signal.Signals) -> None:
    engine.counter()
    root = engine.root("counter")
    generator = random.Random(int(number))  # noqa: S311
    for _ in range(8):
        take = engine.start("take", "counter", stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        words = Path(f"/proc/{take.pid}/cmdline")
        # Before that it is Python's own start that ends, with whatever Python makes of it.
        eventually(
            "our code runs",
            lambda path=words, take=take: b"cw_snapshot.cli" in path.read_bytes() or take.poll() is not None,
        )
        time.sleep(generator.uniform(0, 0.6))
        take.send_signal(number)
        said = take.communicate(timeout=60)[1]
        assert take.returncode in (0, 4, 5, -number), said
        eventually("no shadow is left", lambda: not shadows_of(engine, "counter"), 20)
        eventually("nothing is stopped", lambda: set(states(root).values()) <= {"S", "R"}, 20)
    engine.wait_lines("counter", 3)
    assert consecutive(engine.log("counter"))
    engine.assert_clean()


def test_stop_of_a_job_that_ignores_sigterm(engine: Engine) -> None:
    """However short the grace, `stop` tells of the end when it has come."""
    engine.job("deaf", ["sh", "-c", "trap '' TERM; echo on; while :; do sleep 1; done"])
    eventually("it began", lambda: engine.log("deaf") == ["on"])
    assert engine.ok("stop", "deaf", "--kill-after", "0", "--json").json["state"] == "ended"
