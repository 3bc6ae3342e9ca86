"""From the command to the job's first step, out of the repository, against plain criu out of a
tmpfs."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from benchmarks.pause import engine
from benchmarks.report import Report, against, arguments
from cw_snapshot.snapshot.criu.binary import find_criu
from tests.engine import Engine, eventually, losses


@dataclass(frozen=True)
class Job:
    """A training to restore."""

    row: str
    ranks: int
    width: int
    """Of its layers; the memory of a rank grows with the square."""
    goal: float | None = None


JOBS = (
    Job("restore_to_first_step", 2, 4096, 1.0),
    Job("restore_to_first_step_1rank", 1, 4096),
    Job("restore_to_first_step_small", 2, 512),
)
"""Memory that is mostly tensors (1 GiB a rank), the same in one rank, and a job that is mostly
libraries and forked loader workers, which plain criu leaves shared."""

PEER = "criu restore from images on tmpfs"


def first_step(out: Path, work: Callable[[], object]) -> float:
    """Seconds from the beginning of `work` until rank 0 has written a new line."""
    path = out / "losses.0"
    size = path.stat().st_size
    begin = time.monotonic()
    work()
    while path.stat().st_size == size:
        time.sleep(0.0005)
    return time.monotonic() - begin


def measure(e: Engine, rounds: int, job: Job) -> tuple[list[float], list[float]]:
    """Seconds of ours and of the peer.

    Both restore the same snapshot, the peer as it was exported, so the same rest of a step is before both.
    """
    out = e.folder / "out"
    command = [sys.executable, "-u", Path("examples/train_ddp.py").absolute(), "--out", out]
    words = [*command, "--steps", "1000000", "--width", str(job.width), "--times"]
    e.job("ddp", words, "--nproc-per-node", str(job.ranks))
    eventually("it trains", lambda: len(losses(out).get(0, [])) > 20)
    e.take("ddp")
    e.stop("ddp")
    exported = e.ok("repo", "export", "latest:ddp", e.folder / "plain", "--json").json["folders"]
    (images,) = exported.values()
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CRIU": shlex.join(find_criu().command())}
    script = Path(images) / "restore.sh"

    mine, peers = [], []
    for _ in range(rounds):
        mine.append(first_step(out, lambda: e.restore("latest:ddp")))
        e.stop("ddp")
        peers.append(first_step(out, lambda: e.other_process([script], env=environment)))
        e.end_others()
    return mine, peers


def main() -> int:
    options = arguments(__doc__ or "")
    report = Report("restore")
    for job in JOBS:
        with engine() as e:
            mine, peers = measure(e, 2 if options.quick else 7, job)
        report.add(against(job.row, mine, peers, unit="s", peer=PEER, most=job.goal))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
