"""Reads the CPU time, memory and threads of the measured processes, from any process of the run.

Each measured process has a file PID.ROLE. That is empty while it lives, and then has its last reading.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.hollow.scenario import FOLDER

METERS = FOLDER / "meters"


class Reading(NamedTuple):
    cpu_seconds: float = 0.0
    """Of all threads, in the process and in the kernel."""
    peak_bytes: int = 0
    threads: int = 0


def register(role: str) -> Path:
    """Have this process measured, and return its file."""
    meter = METERS / f"{os.getpid()}.{role}"
    meter.touch()
    return meter


def leave_last_reading(meter: Path) -> None:
    meter.write_text(json.dumps(_read(os.getpid())))


def forget_ended() -> None:
    for meter in METERS.iterdir():
        if not Path("/proc", meter.stem).exists():
            meter.unlink()


def has_living(role: str) -> bool:
    return any(Path("/proc", meter.stem).exists() for meter in METERS.glob(f"*.{role}"))


def read_all() -> dict[str, Reading]:
    """Return the readings by the files' names. A process that was killed has none."""
    readings = {}
    for meter in METERS.iterdir():
        with suppress(OSError, KeyError):  # a zombie has no memory
            last = meter.read_text()
            readings[meter.name] = Reading(*json.loads(last)) if last else _read(int(meter.stem))
    return readings


def _read(pid: int) -> Reading:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    clock = ~pid << 3 | 2  # what clock_getcpuclockid(3) returns
    return Reading(time.clock_gettime(clock), int(status["VmHWM"].split()[0]) << 10, int(status["Threads"]))
