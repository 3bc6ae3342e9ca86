"""What `scripts/gpu_check` runs: the check of `cw-snapshot gpu-check`, with the script's own options, table
and exit status.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from pathlib import Path

from cw_snapshot.cli.base.tables import print_table
from cw_snapshot.cli.gpu_check_cmd import ARCHIVE_NAME
from cw_snapshot.cli.status_page.gpu_check_page import render
from cw_snapshot.coordinator.admin.gpu_check.check import run_check
from cw_snapshot.coordinator.admin.gpu_check.questions import CYCLES, GROUPS
from cw_snapshot.coordinator.admin.gpu_check.step_runner import GpuCheckOptions
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.errors import CwError

_DESCRIPTION = """Find out which GPU snapshots work on this machine, and how fast. Needs root and idle
GPUs, but no network. Writes one archive with verdicts and logs (docs/guides/gpu-check.md)."""


def existing(text: str) -> Path:
    if not Path(text).exists():
        raise argparse.ArgumentTypeError(f"{text} does not exist")
    return Path(text).absolute()


def parse() -> GpuCheckOptions:
    status = "Exit status: 0 if no step failed, 2 for wrong options, else 1."
    parser = argparse.ArgumentParser(prog="gpu_check", description=_DESCRIPTION, epilog=status)
    add = parser.add_argument
    default_archive = time.strftime(ARCHIVE_NAME, time.gmtime())
    add(
        "--archive", type=Path, default=default_archive, metavar="FILE", help="default: gpu-check-TIME.tar.gz"
    )
    add(
        "--json",
        dest="copy",
        type=Path,
        metavar="FILE",
        help="also write the verdicts and measurements to this file",
    )
    add(
        "--only",
        action="append",
        choices=GROUPS,
        default=[],
        help="only this group of steps; may be repeated",
    )
    add(
        "--python",
        default="python3",
        help="a Python from 3.9 on, whose torch and NCCL are used if it has any",
    )
    add("--nccl", type=existing, metavar="FILE", help="libnccl.so.2; default: that Python's, or the system's")
    add(
        "--libcuda",
        type=existing,
        metavar="DIR",
        help="the folder with a container image's libcuda; default: /usr/local/cuda/compat",
    )
    add("--work", type=existing, metavar="DIR", help="where temporary snapshots go; default: /var/tmp")
    add("--nodes", type=node_lists.parse, default=[], metavar="A,B", help="also check these nodes")
    add(
        "--cluster",
        type=existing,
        metavar="FILE",
        help="the cluster file of --nodes; default: CW_SNAPSHOT_CLUSTER",
    )
    add(
        "--limit",
        type=int,
        default=180,
        metavar="SECONDS",
        help="the time limit of each step, in seconds; default: 180",
    )
    add(
        "--cycles",
        type=int,
        default=CYCLES,
        help=f"how often the group keep takes one job; default: {CYCLES}",
    )
    options = parser.parse_args()
    default_cluster = os.environ.get("CW_SNAPSHOT_CLUSTER")
    if default_cluster:
        options.cluster = options.cluster or Path(default_cluster).absolute()
    can_check_nodes = options.cluster and options.work
    if options.nodes and not can_check_nodes:
        parser.error("--nodes needs --cluster, and --work with a folder that all nodes share")
    if min(options.limit, options.cycles) <= 0:
        parser.error("--limit and --cycles must be positive")
    return GpuCheckOptions(**vars(options))


def main() -> int | str:
    options = parse()
    try:
        report = run_check(options, render)
    except (CwError, OSError) as error:
        return f"gpu_check: {error}"
    rows = []
    for step in report.steps:
        short_reason = " ".join(step.why.split())[:200]
        rows.append(
            (step.name, step.verdict, f"{step.seconds:g}", short_reason or step.facts.get("result", ""))
        )
    print_table(("STEP", "VERDICT", "SECONDS", "NOTE"), rows)
    print(
        f"\nVerdicts and logs are in {options.archive}. Please send that archive to cw-snapshot's "
        "maintainers, whatever the verdict."
    )
    return 0 if report.complete and all(step.verdict in ("ok", "skipped") for step in report.steps) else 1


if __name__ == "__main__":
    sys.exit(main())
