"""Measuring what a piece of work costs this process: processor time, time under the GIL, and memory."""

from __future__ import annotations

import ctypes
import gc
import importlib
import resource
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from benchmarks.report import Row, against


@dataclass
class Cost:
    """The totals of one piece of work that handled `count` units, such as gigabytes, chunks or nodes."""

    name: str
    """What was done. The same work at two sizes has one name."""
    unit: str
    count: float
    cpu: float = 0
    """Processor seconds of all threads, and of the child processes that were waited for."""
    user: float = 0
    """The part of this process's processor seconds that was not spent in the kernel."""
    gil: float = 0
    """The processor seconds of this process in which it held Python's lock; sampled."""
    memory: int = 0
    """The bytes by which this process's resident memory grew at most."""
    requests: int | None = None
    """Requests to the store, or messages; set by whoever counts them."""
    transferred: int | None = None
    """Bytes read from the store, or of messages; set by whoever counts them."""


@contextmanager
def measured(name: str, unit: str, count: float) -> Iterator[Cost]:
    """Measure the block; the cost is complete when it has ended."""
    meter, cost = _gil_meter(), Cost(name, unit, count)
    counters = [ctypes.c_long.in_dll(meter, each) for each in ("samples", "samples_with_gil")]
    for counter in counters:
        counter.value = 0
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # or the block would reuse freed memory unseen
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    resident, children, own = _status("VmRSS"), _children_seconds(), time.process_time()
    user = resource.getrusage(resource.RUSAGE_SELF).ru_utime
    meter.set_sampling(1)
    try:
        yield cost
    finally:
        meter.set_sampling(0)
    own = time.process_time() - own
    cost.user = resource.getrusage(resource.RUSAGE_SELF).ru_utime - user
    samples, with_gil = (counter.value for counter in counters)
    cost.cpu = own + _children_seconds() - children
    cost.gil = own * with_gil / samples if samples else own
    cost.memory = max(0, _status("VmHWM") - resident)


def growth(name: str, small: float, large: float, *, unit: str, most: float | None = None) -> Row:
    """A row with the factor by which a figure grows at ten times the size; `most` is the goal."""
    return against(name, [large], [small], unit=unit, peer="at a tenth", most=most)


def measure_part(part: str, quick: bool) -> list[Cost | Row]:
    """Import the module `part` of this folder, and return its measurements."""
    return list(importlib.import_module(f"benchmarks.scale.{part}").measure(quick))


@cache
def _gil_meter() -> ctypes.CDLL:
    with tempfile.TemporaryDirectory() as folder:
        library = Path(folder, "gil_meter.so")
        source = Path(__file__).with_name("gil_meter.c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
        return ctypes.CDLL(str(library))


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _status(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith(f"{field}:"))
