"""The CPU time of an NCCL call between takes, and what libcwnccl.so adds to the launch of a CUDA graph.

NCCL and the driver are stand-ins that do nothing, so a real cuStreamIsCapturing comes on top. A call's peer
is the library as it was before it counted graphs. Both are built here in the same way, which needs the git
history.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.report import Report, against, arguments, at_most
from tests.nccl_ckpt_c import hollow
from tests.support.build import compile_c, compile_cc

BEFORE_GRAPHS = "7cc51a71"
CALL_GOAL = 1.1
ADDED_GOAL_NS = 1000
_CALLS = 200_000
_CHECKOUT = Path(__file__).parents[1]
_SOURCES = "native/nccl_ckpt"


def build_caller(folder: Path) -> Path:
    source = Path(hollow.__file__).with_name("caller.c")
    return compile_c([source], folder / "caller", str(hollow.build(folder)))


def measure(caller: Path, preload: str, calls: int) -> dict[str, float]:
    """Return the nanoseconds of each kind of call."""
    environment = {"LD_PRELOAD": preload, "LD_LIBRARY_PATH": str(caller.parent)}
    output = subprocess.check_output([caller, str(calls)], env=environment, text=True)
    return {name: float(time) for name, time in (line.split("=") for line in output.splitlines())}


def _build_library(checkout: Path, target: Path) -> str:
    """Build with the options of an installation."""
    sources = checkout / _SOURCES
    options = ["-O2", "-DNDEBUG", "-shared", "-fPIC", "-fvisibility=hidden", "-pthread", "-ldl"]
    options += ["-static-libstdc++", "-static-libgcc", f"-Wl,--version-script={sources}/exports.map"]
    return str(compile_cc(sorted(sources.rglob("*.cc")), target, *options))


def main() -> int:
    options = arguments(__doc__ or "")
    with TemporaryDirectory() as name:
        folder = Path(name)
        archive = subprocess.check_output(["git", "-C", _CHECKOUT, "archive", BEFORE_GRAPHS, "native"])
        old = folder / "old"
        old.mkdir()
        subprocess.run(["tar", "-x", "-C", old], input=archive, check=True)
        preloads = {
            "bare": "",
            "before": _build_library(old, old / "before.so"),
            "now": _build_library(_CHECKOUT, folder / "now.so"),
        }
        caller = build_caller(folder)
        rounds = [
            {kind: measure(caller, preload, _CALLS) for kind, preload in preloads.items()}
            for _ in range(9 if options.quick else 31)
        ]
    report = Report("nccl_call")
    for call in rounds[0]["now"]:
        now = [one["now"][call] for one in rounds]
        if not call.startswith("launch"):
            before = [one["before"][call] for one in rounds]
            report.add(against(call, now, before, unit="ns", peer=BEFORE_GRAPHS, most=CALL_GOAL))
        added = median(now) - median(one["bare"][call] for one in rounds)
        report.add(at_most(f"added_to_{call}", added, unit="ns", most=ADDED_GOAL_NS))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
