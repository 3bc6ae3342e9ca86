"""From the command to the job's first step, out of the repository, against plain criu out of a
tmpfs; and the time for pages, against their limit: decoding them and filling as many new pages, alone.

The command restores the job itself, as on one machine, or through the agent of a lab's only node.
CPU time is that of the command, the agent, criu, the job and all that they start."""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.cpu_account import CpuAccount, cpu_account
from benchmarks.new_memory import fill, new_memory
from benchmarks.pause import engine
from benchmarks.report import Report, Row, against, at_most, options_of
from cw_snapshot.lab import labs, namespaces
from cw_snapshot.lab.labs import Lab
from cw_snapshot.snapshot.criu.binary import find_criu
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.read.bytes_streams import PlainSink
from cw_snapshot.storage.read.read_plan import page_runs
from cw_snapshot.storage.read.reader import TreeReader
from tests.support.engine import Engine, eventually, losses


@dataclass(frozen=True)
class Job:
    """A training to restore."""

    name: str
    ranks: int
    width: int
    """Of its layers; the memory of a rank grows with the square."""
    goal: float | None = None
    agent_goal: float | None = None
    """The goal through an agent. A job without one is not measured that way."""
    agent_cpu_goal: float | None = None


JOBS = (
    Job("large", 2, 4096, 1.0, 1.1, 1.4),
    Job("1rank", 1, 4096),
    Job("small", 2, 512, agent_goal=1.5),
)
"""Memory that is mostly tensors (1 GiB a rank), the same in one rank, and a job that is mostly
libraries and forked loader workers, which plain criu leaves shared."""

WAYS = ("command", "agent")
PEER = "criu restore from images on tmpfs"
LIMIT = "decoding and filling alone"
PAGES_GOAL = 1.2
REST_SECONDS = 0.8
POLL_SECONDS = 0.002
THREADS = min(8, len(os.sched_getaffinity(0)))

Sample = dict[str, Any]


def page_bytes(reader: TreeReader) -> dict[str, int]:
    """Return the size of each stream of a tree's memory."""
    reader.check()
    names = [name for name in reader.streams if name.startswith(("pages/", "family/"))]
    return {name: int(page_runs(reader.streams[name].extents)[0][:, 1].sum()) for name in names}


def limit(repository: Repository) -> Sample:
    """Seconds to read, decompress and hash each chunk of the job's memory once; and for the kernel to fill as
    many new pages.
    """
    (tree,) = repository.read_commit(repository.find("latest:ddp")).nodes
    reader = TreeReader(repository, tree.ref)
    sizes = page_bytes(reader)
    size = sum(sizes.values())
    with new_memory(size) as (memory, start):
        begin = time.monotonic()
        reader.restore_pages(dict.fromkeys(sizes, PlainSink()), threads=THREADS)
        decoded = time.monotonic()
        fill(memory, start, size, THREADS)
        end = time.monotonic()
    return {"decoding": decoded - begin, "filling": end - decoded, "limit": end - begin}


def first_step(out: Path, work: Callable[[], object]) -> float:
    """Seconds from the beginning of `work` until rank 0 has written a new line. A command may end later."""
    path = out / "losses.0"
    size = path.stat().st_size
    begin = time.monotonic()
    with ThreadPoolExecutor(1) as aside:
        working = aside.submit(work)
        while path.stat().st_size == size and not (working.done() and working.exception()):
            time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - begin
    working.result()
    return seconds


def children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


@contextmanager
def one_node() -> Iterator[Lab]:
    name = f"bench-{os.getpid()}"
    try:
        yield labs.up(name, 1, 1)[0]
    finally:
        labs.down(name)


def measure(
    e: Engine, rounds: int, job: Job, lab: Lab | None, account: CpuAccount, compression: str
) -> list[Sample]:
    """Seconds of ours and of the peer, for each round.

    Both restore the same snapshot, the peer as it was exported, so the same rest of a step is before both.
    A further round comes first and is discarded: in it ours alone would pay for memory that a virtual machine
    has never touched.

    :param lab: restore through the agent of its node. The peer runs there too, for the job's addresses.
    """
    out = e.folder / "out"
    where, enter, stop = [], [], partial(e.stop, "ddp")
    if lab:
        e.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
        (node,) = lab.plan.members
        where, enter = ["--nodes", node.name], namespaces.command_prefix(node.namespace)
        stop = partial(e.ok, "stop", "ddp", "--kill-after", "0s")
    command = [sys.executable, "-u", Path("examples/train_ddp.py").absolute(), "--out", out]
    words = [*command, "--steps", "1000000", "--width", str(job.width), "--times"]
    e.job("ddp", words, "--nproc-per-node", str(job.ranks), *where)
    eventually("it trains", lambda: len(losses(out).get(0, [])) > 3)
    e.ok("take", "ddp", "--max-pause", "60s", "--compression", compression)
    stop()
    exported = e.ok("repo", "export", "latest:ddp", e.folder / "plain", "--json").json["folders"]
    (images,) = exported.values()
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CRIU": shlex.join(find_criu().command())}
    script = Path(images) / "restore.sh"

    def ours(sample: Sample) -> None:
        begin = time.monotonic()
        cpu_before = children_cpu_seconds()
        phases = e.restore("latest:ddp", "--threads", str(THREADS), *where)["phase_durations"]
        sample |= {"command": time.monotonic() - begin, "phases": phases}
        sample["command_cpu"] = children_cpu_seconds() - cpu_before
        sample["pages"] = phases["fetch"] + phases["pages"]
        sample["rest"] = sample["command"] - sample["pages"]

    def clock_and_cpu(work: Callable[[], object]) -> tuple[float, float]:
        account.wait_until_idle()
        before = account.seconds()
        return first_step(out, work), account.seconds() - before

    peer = partial(e.other_process, [*enter, script], env=environment)
    samples: list[Sample] = [{"job": job.name, "agent": bool(lab)} for _ in range(1 + rounds)]
    for sample in samples:
        sample["first_step"], sample["cpu"] = clock_and_cpu(partial(ours, sample))
        stop()
        sample |= limit(Repository.open(e.repository))
        sample["peer"], sample["peer_cpu"] = clock_and_cpu(peer)
        e.end_others()
    return samples[1:]


def rows_of(job: Job, samples: list[Sample]) -> list[Row]:
    of = {key: [sample[key] for sample in samples] for key in samples[0]}
    end = "" if job is JOBS[0] else f"_{job.name}"
    phases = ", ".join(f"{name} {median(p[name] for p in of['phases']):.2f}" for name in of["phases"][0])
    cpu_row = partial(against, ours=of["cpu"], theirs=of["peer_cpu"], unit="CPU s", peer=PEER)
    if samples[0]["agent"]:
        name = f"agent_restore_to_first_step{end}"
        row = against(name, of["first_step"], of["peer"], unit="s", peer=PEER, most=job.agent_goal)
        cpu = cpu_row(f"agent_restore_cpu{end}", most=job.agent_cpu_goal)
        return [
            replace(row, notes=f"command {median(of['command']):.2f}: {phases}"),
            replace(cpu, notes=f"command {median(of['command_cpu']):.2f}"),
        ]
    both = round(PAGES_GOAL * median(of["limit"]) + REST_SECONDS, 2)
    return [
        against(
            f"restore_to_first_step{end}", of["first_step"], of["peer"], unit="s", peer=PEER, most=job.goal
        ),
        cpu_row(f"restore_cpu{end}"),
        against(f"pages{end}", of["pages"], of["limit"], unit="s", peer=LIMIT, most=PAGES_GOAL),
        against(f"limit_of_pages{end}", of["limit"], of["peer"], unit="s", peer=PEER),
        at_most(f"all_but_pages{end}", median(of["rest"]), unit="s", most=REST_SECONDS),
        at_most(f"command{end}", median(of["command"]), unit="s", most=both, notes=phases),
    ]


def main() -> int:
    names = [job.name for job in JOBS]
    parser = options_of(__doc__ or "")
    parser.add_argument("--job", action="append", choices=names, help="only this job; may be repeated")
    parser.add_argument("--rounds", type=int, help="restores of each job, after one that is discarded (3)")
    parser.add_argument("--only", choices=WAYS, help="only restores by the command itself, or by an agent")
    parser.add_argument(
        "--compression", default="auto", help="of the take; `fast` is like a save to the cache"
    )
    options = parser.parse_args()
    rounds = options.rounds or (1 if options.quick else 3)
    report = Report("restore")
    for job in (job for job in JOBS if job.name in (options.job or (names[:1] if options.quick else names))):
        for way in [options.only] if options.only else WAYS:
            if way == "agent" and job.agent_goal is None:
                continue
            node = one_node() if way == "agent" else nullcontext()
            with cpu_account() as account, engine() as e, node as lab:
                samples = measure(e, rounds, job, lab, account, options.compression)
            report.samples += samples
            report.rows += rows_of(job, samples)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
