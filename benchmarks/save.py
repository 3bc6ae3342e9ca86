"""The CPU time for each GB that a save to the node's cache costs.

It stores a shadow of a training's tensors, through a page worker and with encryption. The cost of starting is
measured with 4 MiB, and left out. So are criu, the upload, and the kernel's threads that write dirty pages to
the disk.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from benchmarks.report import Report, Row, arguments

JOBS = Path(__file__).parent / "jobs"
DISK = "/var/tmp"
"""A save never stays in a cache that is in memory."""
SMALL_BYTES = 4 << 20


@contextmanager
def shadow_of_tensors(mib: int) -> Iterator[list[str]]:
    """Yield a shadow's pid, and the address of its tensors."""
    command = [sys.executable, str(JOBS / "training_state.py"), str(mib)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout
        yield job.stdout.readline().split()


def save(shadow: list[str], size: int) -> tuple[float, float]:
    """Return the CPU seconds and the stored bytes."""
    with tempfile.TemporaryDirectory(dir=DISK, prefix="cw-bench-") as folder:
        command = [sys.executable, "-I", str(JOBS / "save_to_cache.py"), *shadow, str(size), folder]
        seconds, stored = subprocess.check_output(command, text=True).split()
    return float(seconds), float(stored)


def main() -> int:
    options = arguments(__doc__ or "")
    mib = 1024 if options.quick else 2048
    size = mib << 20
    with shadow_of_tensors(mib) as shadow:
        start = median(save(shadow, SMALL_BYTES)[0] for _ in range(3))
        # Discarded: the first would pay for memory that a virtual machine has never touched.
        save(shadow, size)
        seconds, stored = zip(*(save(shadow, size) for _ in range(2 if options.quick else 5)), strict=True)
    report = Report("save")
    report.add(Row("save_cpu", (median(seconds) - start) / (size - SMALL_BYTES) * 1e9, "s/GB"))
    report.add(Row("stored_share", median(stored) / size, "x"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
