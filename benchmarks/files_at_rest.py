"""What 10 GiB of unchanged files in a container cost a take and a restore, against 1 GiB."""

from __future__ import annotations

import ctypes
import json
import mmap
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.pause import engine
from benchmarks.report import Report, against, at_most, options_of
from cw_snapshot._system.libc import LIBC
from tests.support.containers.entering import WAITS, counts, start, taking
from tests.support.containers.runtimes import Box, Podman
from tests.support.engine import COUNTER, Engine

MIB = 1 << 20
FILE_BYTES = 1 << 30
QUICK_FILE_BYTES = 64 * MIB
SHARDS = {"small": 1, "large": 10}
GOAL = 1.2
_BLOCK_BYTES = 16 * MIB


@dataclass(frozen=True)
class Cost:
    seconds: float
    memory_mib: float
    """The most resident memory of the command, which does what an agent's worker does."""
    report: Any


def cost_of(e: Engine, *words: str) -> Cost:
    begun = time.monotonic()
    with e.start(*words, "--json", stdout=subprocess.PIPE, cwd=e.folder) as command:
        assert command.stdout is not None
        printed = command.stdout.read()
        _, status, usage = os.wait4(command.pid, 0)
    assert status == 0, printed
    return Cost(time.monotonic() - begun, usage.ru_maxrss / 1024, json.loads(printed))


def shards_of(box: Box, count: int) -> list[Path]:
    return [Path(f"/proc/{box.pid}/root/opt/shard-{number}") for number in range(count)]


def write_shards(paths: list[Path], size: int) -> None:
    """Write files without holes, in which no two pages are equal. They compress well, to spare the disk."""
    block = np.ones((_BLOCK_BYTES // mmap.PAGESIZE, mmap.PAGESIZE // 8), np.uint64)
    block[:, 0] = np.arange(len(block))
    for path in paths:
        with path.open("wb", buffering=0) as file:
            for _ in range(size // _BLOCK_BYTES):
                block[:, 1] += 1
                file.write(block.data)


def evict(path: Path) -> None:
    with path.open("rb") as file:
        os.fdatasync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cached_bytes(path: Path) -> int:
    """Return how much of a file is in the page cache. After `evict`, that is how much has been read."""
    with path.open("rb") as file:
        pages = np.frombuffer(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ), np.uint8)
    resident = np.zeros(len(pages) // mmap.PAGESIZE, np.uint8)
    address = ctypes.c_void_p(pages.ctypes.data)
    assert LIBC.mincore(address, ctypes.c_size_t(len(pages)), ctypes.c_void_p(resident.ctypes.data)) == 0
    return int((resident & 1).sum()) * mmap.PAGESIZE


def compare(report: Report, name: str, costs: dict[str, list[Cost]], goal: float | None = None) -> None:
    def add(row: str, unit: str, value_of: Callable[[Cost], float], most: float | None) -> None:
        large, small = (list(map(value_of, costs[job])) for job in ("large", "small"))
        report.add(against(row, large, small, unit=unit, peer="a tenth of the files", most=most))

    add(name, "s", lambda cost: cost.seconds, None)
    add(f"{name}_memory", "MiB", lambda cost: cost.memory_mib, goal)
    if name != "restore":
        add(f"{name}_pause", "ms", lambda cost: 1000 * cost.report["pause_seconds"], goal)


def main() -> int:
    options = options_of(__doc__).parse_args()
    file_bytes = QUICK_FILE_BYTES if options.quick else FILE_BYTES
    report = Report("files_at_rest")
    with engine() as e, Podman() as podman:
        boxes = {job: start(podman, ["python3", "-c", COUNTER]) for job in SHARDS}
        takes = {job: [*taking(box)[:-1], job] for job, box in boxes.items()}
        shards = {job: shards_of(box, SHARDS[job]) for job, box in boxes.items()}
        first = {}
        for job in SHARDS:
            write_shards(shards[job], file_bytes)
            first[job] = cost_of(e, *takes[job])
            assert any(map(cached_bytes, shards[job])), "a read would not show"
            for path in shards[job]:
                evict(path)

        later: dict[str, list[Cost]] = {job: [] for job in SHARDS}
        for _ in range(2 if options.quick else 7):
            for job in SHARDS:  # in turn, so that both feel the same machine
                later[job].append(cost_of(e, *takes[job]))
        read_bytes = sum(map(cached_bytes, shards["large"]))

        restores = {}
        for job, box in boxes.items():
            box.remove()
            new = start(podman, WAITS)
            restores[job] = cost_of(e, "restore", f"latest:{job}", "--into", str(new.pid))
            counts(new)
            assert [path.stat().st_size for path in shards_of(new, SHARDS[job])] == [file_bytes] * SHARDS[job]
            new.remove()

    report.add(at_most("later_takes_read", read_bytes / MIB, unit="MiB", most=0))
    compare(report, "later_take", later, GOAL)
    compare(report, "first_take", {job: [cost] for job, cost in first.items()})
    compare(report, "restore", {job: [cost] for job, cost in restores.items()})
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
