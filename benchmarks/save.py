"""The CPU time for each GB that a save to the node's cache costs, beside release c2abaf65.

Each stores the same shadow of a training's tensors in turns, through a page worker and with encryption. The
cost of starting is measured with 4 MiB, and left out. So are criu, the upload, and the kernel's threads that
write dirty pages to the disk.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median

from benchmarks.report import Report, Row, against, options_of
from tests.release.installation import TODAY, Installation, build_release, output_of

RELEASE = "c2abaf65"
GOAL = 0.6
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


def save(python: Path, shadow: list[str], size: int) -> tuple[float, float]:
    """Return the CPU seconds and the stored bytes."""
    with tempfile.TemporaryDirectory(dir=DISK, prefix="cw-bench-") as folder:
        seconds, stored = output_of(
            python, "-I", JOBS / "save_to_cache.py", *shadow, str(size), folder
        ).split()
    return float(seconds), float(stored)


def row_of(release: Path, shadow: list[str], size: int, rounds: int) -> Row:
    seconds_per_gb: dict[Path, list[float]] = {TODAY: [], release: []}
    stored_shares = {}
    start = {
        python: median(save(python, shadow, SMALL_BYTES)[0] for _ in range(3)) for python in seconds_per_gb
    }
    # Discarded: the first would pay for memory that a virtual machine has never touched.
    save(release, shadow, size)
    for _ in range(rounds):
        for python, samples in seconds_per_gb.items():
            seconds, stored = save(python, shadow, size)
            samples.append((seconds - start[python]) / (size - SMALL_BYTES) * 1e9)
            stored_shares[python] = stored / size
    row = against("save_cpu", *seconds_per_gb.values(), unit="s/GB", peer=RELEASE, most=GOAL)
    return replace(
        row, notes=f"stores {stored_shares[TODAY]:.3f} of the bytes, against {stored_shares[release]:.3f}"
    )


def main() -> int:
    options = options_of(__doc__ or "").parse_args()
    mib = 1024 if options.quick else 2048
    report = Report("save")
    with tempfile.TemporaryDirectory(dir=DISK) as name:
        folder = Path(name)
        (folder / "source").mkdir()
        release = Installation(folder / "release", build_release(folder / "source", RELEASE)).python
        with shadow_of_tensors(mib) as shadow:
            report.add(row_of(release, shadow, mib << 20, 2 if options.quick else 5))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
