"""A rank that fills half of the machine is taken while it writes, and comes back with every byte right."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest

from cw_snapshot.snapshot.kernel import procfs
from tests.support.build import compile_c
from tests.support.engine import Engine, eventually

# Alone, because a take and its restore need most of a small machine's memory.
pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.alone]

GIB = 12
LIMIT = 1 << 30
"""The setting limit_memory."""
ON_TOP = (200 << 20) + 700 * (GIB << 10)
"""What docs/reference/limits.md allows beyond that, with a chunk for each MiB."""


def own_memory(pid: int) -> int:
    """Bytes of the command and its Python children; not of a job that it restores."""
    with suppress(procfs.ProcessGoneError, OSError, KeyError):
        if Path(f"/proc/{pid}/exe").resolve().name.startswith("python"):
            own = procfs.status_bytes(procfs.status(pid), "RssAnon", "RssShmem")
            return own + sum(map(own_memory, procfs.children(pid)))
    return 0


def run_within_limit(engine: Engine, *words: str) -> None:
    begin, peak = time.monotonic(), 0
    command = engine.start(*words, stdout=subprocess.DEVNULL)
    while command.poll() is None:
        peak = max(peak, own_memory(command.pid))
        time.sleep(0.05)
    print(f"{words[0]}: {time.monotonic() - begin:.1f} s, {peak >> 20} MiB")
    assert command.returncode == 0
    assert 0 < peak < LIMIT + ON_TOP


def compared(engine: Engine) -> list[str]:
    """What the job says of its memory."""
    before = len(engine.log("large"))
    os.kill(engine.root("large"), signal.SIGUSR1)
    return eventually("it has compared", lambda: engine.log("large")[before:], 300)[0].split()


@pytest.mark.parametrize("page_worker_size", ["0", "2G"])
def test_every_byte_comes_back(engine: Engine, tmp_path: Path, page_worker_size: str) -> None:
    eventually("the machine has room", lambda: procfs.meminfo()["MemAvailable"] > (GIB + 5) << 30)
    engine.encrypt()
    engine.environment["CW_SNAPSHOT_LIMIT_MEMORY"] = str(LIMIT)
    engine.environment["CW_SNAPSHOT_PAGE_WORKER_SIZE"] = page_worker_size
    rank = compile_c([Path(__file__).parents[1] / "support/jobs/large_rank.c"], tmp_path / "rank", "-O2")
    engine.job("large", [rank, str(GIB)])
    eventually("it is ready", lambda: engine.log("large"), 300)
    before = compared(engine)

    run_within_limit(engine, "take", "large", "--max-pause", "10m")
    after = compared(engine)
    assert after[0] == "right"
    assert int(after[1]) > int(before[1]) + 10_000, "it wrote during the take"
    engine.stop("large")

    run_within_limit(engine, "restore", "latest:large")
    assert compared(engine)[0] == "right"
