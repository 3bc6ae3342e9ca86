"""The CPU time that libcwnccl.so adds to an NCCL call between takes, and to the launch of a CUDA graph.

NCCL and the driver are stand-ins that do nothing, so a real cuStreamIsCapturing comes on top.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.report import Report, arguments, at_most
from cw_snapshot.snapshot.native import native_dir
from tests.nccl_ckpt_c import hollow
from tests.support.build import compile_c

ADDED_GOAL_NS = 1000
_CALLS = 200_000


def build_caller(folder: Path) -> Path:
    source = Path(hollow.__file__).with_name("caller.c")
    return compile_c([source], folder / "caller", str(hollow.build(folder)))


def measure(caller: Path, preload: str, calls: int) -> dict[str, float]:
    """Return the nanoseconds of each kind of call."""
    environment = {"LD_PRELOAD": preload, "LD_LIBRARY_PATH": str(caller.parent)}
    output = subprocess.check_output([caller, str(calls)], env=environment, text=True)
    return {name: float(time) for name, time in (line.split("=") for line in output.splitlines())}


def main() -> int:
    options = arguments(__doc__ or "")
    library = str(native_dir() / "libcwnccl.so")
    with TemporaryDirectory() as name:
        caller = build_caller(Path(name))
        rounds = [
            (measure(caller, library, _CALLS), measure(caller, "", _CALLS))
            for _ in range(9 if options.quick else 31)
        ]
    preloaded, bare = zip(*rounds, strict=True)
    report = Report("nccl_call")
    for call in bare[0]:
        added = median(times[call] for times in preloaded) - median(times[call] for times in bare)
        report.add(at_most(f"added_to_{call}", added, unit="ns", most=ADDED_GOAL_NS))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
