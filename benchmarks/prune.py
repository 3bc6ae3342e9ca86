"""Prunes beside takes, for minutes: whether every snapshot stays whole, and how quickly both go on.

Jobs whose memory changes by a tenth from take to take are taken into one repository again and again,
while prunes keep the last snapshots, copy what is left of old packs, and delete. What changes becomes
something that was there before, and a take waits before it commits, as if it had more to store: so takes
rely on what prunes are about to delete. In the end every snapshot that the rules have kept is read back
and compared.
"""

from __future__ import annotations

import sys
import tempfile
import threading
import time
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from blake3 import blake3

from benchmarks.report import Report, Row, at_most, options_of
from cw_snapshot.errors import CwError
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionPolicy
from cw_snapshot.storage.errors import PrunedMeanwhileError
from cw_snapshot.storage.format.commit import SnapshotRef, node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.maintenance.prune import PruneOptions, PruneResult, prune
from cw_snapshot.storage.read.bytes_streams import BytesSink, BytesSource
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of
from cw_snapshot.storage.write.safe_commit import NodeChecks, commit_safely
from cw_snapshot.storage.write.writer import TreeWriter

SECONDS, QUICK_SECONDS = 300, 30
MEMORY, QUICK_MEMORY = 64 << 20, 16 << 20
"""Bytes of a job."""
BLOCK = 256 << 10
VARIETY = 3
"""Times as many different blocks as a memory has."""
GRACE = timedelta(seconds=2)
"""Of an hour, at the least, nothing would be seen in minutes."""
LONGEST_WAIT = 2.0
"""Seconds before a commit: some come after the time in which they may trust what they knew."""
JOBS = "abcd"
KEPT = 4
"""Snapshots of each job."""
BUFFERS = 256 << 20


@dataclass
class Take:
    """One that was committed."""

    seconds: float
    """Without the waiting."""
    digest: str
    """BLAKE3 of the memory."""


@dataclass
class Job:
    """A job of which only its memory is there."""

    name: str
    repository: Repository
    size: int
    taken: dict[SnapshotRef, Take] = field(default_factory=dict)
    late: int = 0
    """Takes that were given up, because a prune had marked what they relied on."""

    def run(self, stop: threading.Event) -> None:
        rng = np.random.default_rng(ord(self.name))
        blocks = self.size // BLOCK
        memory = bytearray(self.size)
        changed = range(blocks)
        while not stop.is_set():
            for at, content in zip(changed, rng.integers(0, VARIETY * blocks, len(changed)), strict=True):
                memory[at * BLOCK : (at + 1) * BLOCK] = np.random.default_rng(content).bytes(BLOCK)
            changed = rng.choice(blocks, blocks // 10, replace=False).tolist()
            try:
                self.take(memory, rng.uniform(0, LONGEST_WAIT))
            except PrunedMeanwhileError:
                self.late += 1

    def take(self, memory: bytearray, waiting: float) -> None:
        begun = time.monotonic()
        checks = NodeChecks()
        history = TreeHistory(self.name, 0, tree_of(previous_commit(self.repository, self.name), 0))
        broker = KnownChunks(self.repository, history, LocalBroker(ChunkIndex(())))
        with TreeWriter(self.repository, broker, threads=1, memory=BUFFERS) as writer:
            writer.add_stream("memory", BytesSource(memory), "memory", self.size)
            made = writer.finish({})
        checks.packs_exist = writer.packs_exist()
        time.sleep(waiting)
        commit = commit_safely(
            self.repository,
            relied_on=checks,
            job=self.name,
            incarnation=0,
            nodes=node_manifests(["node"], [made], ()),
            indexes=[made.index] if made.index else [],
        )
        self.taken[commit.ref] = Take(time.monotonic() - begun - waiting, blake3(memory).hexdigest())


def free(repository: Repository, stop: threading.Event) -> list[PruneResult]:
    """Prune again and again."""
    options = PruneOptions(RetentionPolicy(last=KEPT), grace=GRACE, repack_located=True, threads=1)
    done = []
    while not stop.is_set():
        done.append(prune(repository, options))
        stop.wait(GRACE.total_seconds() / 4)
    return done


def is_whole(repository: Repository, ref: SnapshotRef, size: int, digest: str) -> bool:
    """Whether a snapshot gives back what was taken."""
    sink = BytesSink(size)
    try:
        (node,) = repository.read_commit(ref).nodes
        TreeReader(repository, node.ref).restore_pages({"memory": sink}, threads=1)
    except CwError as error:
        print(f"{ref.snapshot}: {error}", file=sys.stderr)
        return False
    return blake3(sink.value()).hexdigest() == digest


def measure(report: Report, folder: Path, seconds: float, size: int) -> None:
    """Takes and prunes at the same time, and the look at what is left."""
    Repository.init(open_backend(folder, create=True))
    jobs = [Job(name, Repository.open(folder), size) for name in JOBS]
    repository = Repository.open(folder)
    stop = threading.Event()
    begun = time.monotonic()
    with ThreadPoolExecutor(len(jobs) + 1) as pool:
        pruning = pool.submit(free, repository, stop)
        running: list[Future[Any]] = [pruning, *(pool.submit(job.run, stop) for job in jobs)]
        wait(running, seconds, FIRST_COMPLETED)  # only what fails ends by itself
        stop.set()
        for each in running:
            each.result()
    lasted, prunes = time.monotonic() - begun, pruning.result()

    taken = {ref: take for job in jobs for ref, take in job.taken.items()}
    removed = {ref for done in prunes for ref in done.removed}
    kept = taken.keys() - removed
    there = set(repository.list_snapshots())
    whole = {ref for ref in kept & there if is_whole(repository, ref, size, taken[ref].digest)}
    notes = f"of {len(taken)}; {len(kept)} were kept by the rules and read back"
    report.add(at_most("snapshots_lost", len(kept - whole), unit="", most=0, notes=notes))

    late = sum(job.late for job in jobs)
    given_up = f"{late} more were given up: a prune had marked what they relied on"
    report.add(Row("takes", 60 * len(taken) / lasted, "/min", notes=given_up))
    report.add(Row("take", median(take.seconds for take in taken.values()), "s"))
    report.add(Row("prunes", 60 * len(prunes) / lasted, "/min"))
    report.add(Row("freed", sum(done.deleted_bytes for done in prunes) / 1e6 / lasted, "MB/s"))
    report.add(Row("copied", sum(done.copied_bytes for done in prunes) / 1e6 / lasted, "MB/s"))


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument("--seconds", type=float, help=f"how long, instead of {SECONDS}")
    options = parser.parse_args()
    seconds = options.seconds or (QUICK_SECONDS if options.quick else SECONDS)
    trash.SHORTEST_GRACE = GRACE
    report = Report("prune")
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="cw-bench-") as folder:
        measure(report, Path(folder) / "repository", seconds, QUICK_MEMORY if options.quick else MEMORY)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
