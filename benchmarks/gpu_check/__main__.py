"""Find out what works of GPU snapshots on this machine, and how fast. Needs root and idle GPUs, but no
network. Writes one archive with verdicts and logs (docs/guides/gpu.md)."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from steps import GROUPS, Check
from trainings import Trainings
from verdicts import Verdicts

from cw_snapshot.cli.base.tables import print_table


def existing(text: str) -> str:
    if not Path(text).exists():
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return str(Path(text).absolute())


def parse() -> argparse.Namespace:
    status = "Exit status: 0 if no step failed, 2 for wrong options, else 1."
    parser = argparse.ArgumentParser(prog="gpu_check", description=__doc__, epilog=status)
    add, name = parser.add_argument, time.strftime("gpu-check-%Y%m%dT%H%M%SZ.tar.gz", time.gmtime())
    add("--archive", type=Path, default=name, metavar="FILE", help="default: gpu-check-TIME.tar.gz")
    add("--json", type=Path, metavar="FILE", help="also write the verdicts and measurements there")
    add("--only", action="append", choices=GROUPS, help="only this group of steps; may be repeated")
    add(
        "--python",
        default="python3",
        help="a Python from 3.9 on, whose torch and NCCL are used if it has any",
    )
    add("--nccl", type=existing, metavar="FILE", help="libnccl.so.2; default: that Python's, or the system's")
    add("--work", type=existing, metavar="DIR", help="where temporary snapshots go; default: /var/tmp")
    add(
        "--nodes", type=lambda text: text.split(","), default=[], metavar="A,B", help="also check these nodes"
    )
    add("--cluster", type=existing, metavar="FILE", help="their cluster file; default: CW_SNAPSHOT_CLUSTER")
    add("--limit", type=int, default=180, metavar="SECONDS", help="of each step; default: 180")
    options = parser.parse_args()
    if known := os.environ.get("CW_SNAPSHOT_CLUSTER"):
        options.cluster = options.cluster or Path(known).absolute()
    if options.nodes and not (options.cluster and options.work):
        parser.error("--nodes needs --cluster, and --work with a folder that all nodes share")
    if options.limit <= 0:
        parser.error("--limit must be positive")
    return options


def check(options: argparse.Namespace, folder: Path) -> bool:
    jobs = Trainings(folder, options.cluster)
    verdicts = Verdicts(jobs.evidence, options.archive, options.json, options.limit)
    complete = False
    try:
        with suppress(KeyboardInterrupt):
            Check(options, jobs, verdicts).run()
            complete = True
    finally:
        jobs.stop()
        verdicts.write()
    rows = [
        (s.name, s.verdict, f"{s.seconds:g}", " ".join(s.why.split())[:200] or s.facts.get("result", ""))
        for s in verdicts.steps
    ]
    print_table(("STEP", "VERDICT", "SECONDS", "NOTE"), rows)
    print(f"\nVerdicts and logs are in {options.archive}. Please send it to us, whatever it says.")
    return complete and all(step.verdict in ("ok", "skipped") for step in verdicts.steps)


def main() -> int | str:
    options = parse()
    if os.geteuid():
        return "gpu_check: must run as root"
    if not shutil.which("nvidia-smi"):
        return "gpu_check: there is no nvidia-smi, so no driver that can be asked"
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="cw-gpu-check-", dir=options.work or "/var/tmp") as folder:
            return 0 if check(options, Path(folder)) else 1
    except OSError as error:
        return f"gpu_check: {error}"


sys.exit(main())
