"""From the detection of a node's death to the job's first step, for two DDP ranks of 1 GiB in a lab; against
`stop` and `restore` by hand."""

from __future__ import annotations

import os
import sys
import time
from statistics import median
from typing import Any

from benchmarks.migrate import step_times
from benchmarks.pause import engine
from benchmarks.report import Report, against, at_most, options_of
from benchmarks.restore import JOBS, first_step
from cw_snapshot.lab import labs
from cw_snapshot.lab.labs import Lab
from tests.support.engine import TRAIN, Engine

GOAL_SECONDS = 5.0
PEER = "stop and restore, with --assume-dead"
STUCK_SECONDS = 2.0


def after_a_death(e: Engine, lab: Lab, *, by_hand: bool) -> dict[str, Any]:
    """Take the job, kill the node of rank 1, and bring the job back."""
    out, sample = e.folder / "out", dict[str, Any]()
    dead = e.store.cluster.find("ddp").nodes[1]
    spare = {"n2": "n3", "n3": "n2"}[dead]
    step_times(out, 3)
    e.ok("take", "ddp", "--max-pause", "60s")
    os.sync()  # or the disk would still be busy with the caches of all nodes
    lab.kill(dead)
    time.sleep(STUCK_SECONDS)  # the survivor finishes what it can

    def bring_back() -> None:
        if by_hand:
            e.ok("stop", "ddp", "--kill-after", "0s", "--assume-dead", dead)
            e.restore("latest:ddp", "--nodes", f"n1,{spare}", "--assume-dead", dead)
        else:
            sample.update(e.ok("recover", "ddp", "--json").json)

    sample["first_step"] = first_step(out, bring_back)
    lab.revive(dead)
    return sample


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument("--cache", default="4GiB", help="of each node; 0 for none (4GiB)")
    options = parser.parse_args()
    os.environ["CW_SNAPSHOT_CACHE_SIZE"] = options.cache
    report, name, peer = Report("recover"), f"bench-{os.getpid()}", []
    try:
        lab, _ = labs.up(name, 3, 1)
        with engine() as e:
            e.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
            words = [
                "--out",
                e.folder / "out",
                "--steps",
                "1000000",
                "--width",
                str(JOBS[-1 if options.quick else 0].width),
                "--times",
            ]
            e.job("ddp", [sys.executable, "-u", TRAIN, *words], "--nodes", "n1,n2", "--nproc-per-node", "1")
            # Discarded: ours alone would pay for memory that a virtual machine has never touched.
            after_a_death(e, lab, by_hand=False)
            for _ in range(1 if options.quick else 3):
                report.samples.append(after_a_death(e, lab, by_hand=False))
                peer.append(after_a_death(e, lab, by_hand=True)["first_step"])
    finally:
        labs.down(name)
    ours, phases = ([sample[key] for sample in report.samples] for key in ("first_step", "phase_seconds"))
    notes = ", ".join(f"{phase} {median(p[phase] for p in phases):.2f}" for phase in phases[0])
    report.add(at_most("recover_to_first_step", median(ours), unit="s", most=GOAL_SECONDS, notes=notes))
    report.add(against("recover_against_by_hand", ours, peer, unit="s", peer=PEER, most=1.0))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
