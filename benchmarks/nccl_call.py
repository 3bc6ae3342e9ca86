"""The CPU time that libcwnccl.so adds to an NCCL call between takes. Exits with 1 if that reaches 1 µs.

    python -m benchmarks.nccl_call [--calls 2000000]

NCCL and the driver are stand-ins that do nothing, so a real cuStreamIsCapturing comes on top.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from cw_snapshot.snapshot.native import native_dir
from tests.nccl_ckpt_c import hollow
from tests.support.build import compile_c

LIMIT_NS = 1000


def measure(folder: Path, calls: int) -> dict[str, tuple[float, float]]:
    """By call, nanoseconds without and with the library."""
    source = Path(hollow.__file__).with_name("caller.c")
    caller = compile_c([source], folder / "caller", str(hollow.build(folder)))

    def run(preload: str) -> dict[str, str]:
        environment = {"LD_PRELOAD": preload, "LD_LIBRARY_PATH": str(folder)}
        output = subprocess.check_output([caller, str(calls)], env=environment, text=True)
        return dict(line.split("=") for line in output.splitlines())

    bare, ours = run(""), run(str(native_dir() / "libcwnccl.so"))
    return {name: (float(bare[name]), float(ours[name])) for name in bare}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=2_000_000)
    with TemporaryDirectory() as folder:
        rows = measure(Path(folder), parser.parse_args().calls)
    print("| call | bare | preloaded | added |\n|---|---|---|---|")
    for name, (bare, ours) in rows.items():
        print(f"| {name} | {bare:.0f} ns | {ours:.0f} ns | {ours - bare:.0f} ns |")
    return any(ours - bare >= LIMIT_NS for bare, ours in rows.values())


if __name__ == "__main__":
    sys.exit(main())
