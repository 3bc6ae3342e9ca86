"""Bytes and seconds of our repository against restic, borg and zstd, with real memory of training jobs.

Every tool stores the same images of criu, on a tmpfs; the peers come with scripts/benchmark-peers.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.backup_tools import THREADS, Borg, Ours, Restic, Spent, Tool, spent
from benchmarks.memory_images import Images, make_images
from benchmarks.null_store import NullStore
from benchmarks.report import Report, Row, against, need_peers, options_of
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.read.bytes_streams import BytesSink
from cw_snapshot.storage.read.read_plan import ReadLimits
from cw_snapshot.storage.read.reader import TreeReader
from tests.support.s3.servers import KEYS, running, seaweedfs

WIDTHS, QUICK_WIDTHS = (4096, 7168), (1024, 2048)
"""Of the layers of the two ranks (64 MiB a tensor, 0.9 GB a rank) and of the large one (2.3 GB)."""

SERVER_SHARE = 0.7

TOOLS: dict[str, Callable[[Path], Tool]] = {
    "auto": Ours,
    "restic": Restic,
    "small": lambda folder: Ours(folder, Compression.SMALL),
    "borg": Borg,
}


def warm(folder: Path) -> None:
    """Files that were written long ago may have left the page cache."""
    for path in folder.iterdir():
        with path.open("rb", buffering=0) as file:
            while file.read(16 << 20):
                pass


def two_snapshots(report: Report, images: Images, scratch: Path, rounds: int) -> None:
    """The rows of the job of two ranks: all tools in turns."""
    stored: dict[str, list[int]] = {name: [] for name in TOOLS}
    storing: dict[str, list[Spent]] = {name: [] for name in TOOLS}
    restoring: dict[str, list[Spent]] = {name: [] for name in TOOLS}
    for number in range(rounds):
        first = number % len(TOOLS)  # none has always the same one's memory to take over
        for name, make in [*TOOLS.items()][first:] + [*TOOLS.items()][:first]:
            warm(images.job)
            warm(images.later)
            tool = make(scratch / name)
            took = spent(lambda: tool.store(images.job))  # noqa: B023  # called at once
            restoring[name].append(spent(lambda: tool.restore(scratch / "back")))  # noqa: B023
            shutil.rmtree(scratch / "back")
            storing[name].append(took.plus(spent(lambda: tool.store(images.later))))  # noqa: B023
            stored[name].append(tool.size())
            shutil.rmtree(tool.folder)
            sample = {"tool": name, "bytes": stored[name][-1]}
            sample |= {"store": vars(storing[name][-1]), "restore": vars(restoring[name][-1])}
            report.samples.append(sample)
            print(sample, file=sys.stderr)

    def sizes(row: str, ours: str, peer: str, most: float | None) -> None:
        mine, theirs = ([size / 1e6 for size in stored[tool]] for tool in (ours, peer))
        report.add(against(row, mine, theirs, unit="MB", peer=peer, most=most))

    def times(row: str, of: dict[str, list[Spent]], peer: str, most: float | None) -> None:
        mine, theirs = of["auto"], of[peer]
        found = against(row, [s.wall for s in mine], [s.wall for s in theirs], unit="s", peer=peer, most=most)
        share = median(a.processor / b.processor for a, b in zip(mine, theirs, strict=True))
        report.add(replace(found, notes=f"processor time {share:.2f}"))

    sizes("bytes_vs_restic", "auto", "restic", 0.86)
    sizes("bytes_vs_restic_small", "small", "restic", 0.85)
    times("time_vs_restic", storing, "restic", 0.25)
    times("restore_vs_restic", restoring, "restic", 0.4)
    sizes("bytes_vs_borg", "auto", "borg", None)
    times("time_vs_borg", storing, "borg", None)


@dataclass(frozen=True)
class Rank:
    """The memory of one rank, in a folder of its own."""

    files: Path
    before: Path | None
    """Memory of another rank that is stored already."""

    @property
    def size(self) -> float:
        """GB."""
        return (self.files / "pages").stat().st_size / 1e9

    def store(self, tool: Ours) -> Spent:
        warm(self.files)
        if self.before is not None:
            tool.store(self.before)
        repository = tool.open()  # zstd has no key to derive
        return spent(lambda: tool.store_in(repository, self.files))


def single_ranks(images: Images, scratch: Path) -> tuple[Rank, Rank]:
    """One whose memory was never seen before, and the replica of another rank."""
    sources = (largest(images.large)[0], *largest(images.job)[:2])
    folders = [scratch / name for name in ("first", "replica", "other")]
    for folder, source in zip(folders, sources, strict=True):
        folder.mkdir()
        (folder / "pages").symlink_to(source)
    first, replica, other = folders
    return Rank(first, None), Rank(replica, other)


def against_zstd(report: Report, images: Images, scratch: Path, rounds: int) -> None:
    """How quickly one rank's memory is stored; also when the store costs nothing."""
    for name, rank, least in zip(
        ("first", "replica"), single_ranks(images, scratch), (1.4, 2.5), strict=True
    ):
        mine: list[Spent] = []
        unstored: list[Spent] = []
        theirs: list[Spent] = []
        for _ in range(rounds):
            tool = Ours(scratch / "ours")
            mine.append(rank.store(tool))
            shutil.rmtree(tool.folder)
            unstored.append(rank.store(Ours(NullStore())))
            pipe = f"cat {rank.files}/pages | zstd -q -1 -T{THREADS} > {scratch}/zstd"
            theirs.append(spent(lambda: subprocess.run(pipe, shell=True, check=True)))  # noqa: B023, S602
            (scratch / "zstd").unlink()
        report.add(faster(f"{name}_vs_zstd", rank.size, mine, theirs, f"cat | zstd -1 -T{THREADS}", least))
        report.add(faster(f"{name}_null_store", rank.size, unstored, mine, "a tmpfs"))


def largest(folder: Path) -> list[Path]:
    """Files, the largest first."""
    return sorted(folder.iterdir(), key=lambda path: path.stat().st_size, reverse=True)


def faster(
    name: str, size: float, mine: list[Spent], theirs: list[Spent], peer: str, least: float | None = None
) -> Row:
    """Rates for `size` GB in GB/s, and how many times as fast we are."""
    ours, others = median(size / s.wall for s in mine), median(size / s.wall for s in theirs)
    ratio = median(b.wall / a.wall for a, b in zip(mine, theirs, strict=True))
    cheaper = median(b.processor / a.processor for a, b in zip(mine, theirs, strict=True))
    notes = f"per processor second {cheaper:.2f}; {ours / memcpy_rate():.0%} of memcpy"
    goal, ok = ("", None) if least is None else (f"ratio >= {least}", ratio >= least)
    return Row(name, ours, "GB/s", peer, others, ratio, goal, ok, notes)


def memcpy_rate() -> float:
    """GB/s of one core."""
    source = np.ones(256 << 20, np.uint8)
    target = np.zeros_like(source)
    return source.nbytes / 1e9 / min(spent(lambda: np.copyto(target, source)).wall for _ in range(5))


def against_server(report: Report, images: Images, scratch: Path, rounds: int) -> None:
    """Memory that a restore brings back from a real S3 server, and what the same client reads from it
    when it does nothing else."""
    files = scratch / "rank"
    files.mkdir()
    (files / "pages").symlink_to(largest(images.job)[0])
    (scratch / "s3").mkdir()
    os.environ.update(KEYS)
    os.environ.pop("AWS_CA_BUNDLE", None)
    with running(seaweedfs(scratch / "s3")) as server:
        tool = Ours(server.url("benchmark"))
        tool.store(files)
        repository = tool.open()
        unit = ReadLimits().longest
        ranges = [
            (pack_name(pack), at, min(unit, size - at))
            for pack, size in repository.list_packs().items()
            for at in range(0, size, unit)
        ]
        stored = sum(length for _, _, length in ranges)

        def read() -> None:
            with ThreadPoolExecutor(max(THREADS, 4)) as pool:
                for _ in pool.map(lambda part: repository.backend.get_range(*part), ranges):
                    pass

        reader = TreeReader(repository, tool.snapshots[0], index=repository.load_index())
        size = reader.streams["pages"].size or 0
        sink = BytesSink(size + 4096)
        mine, theirs = [], []
        for _ in range(rounds):
            mine.append(spent(lambda: reader.restore_pages({"pages": sink}, threads=THREADS)).wall)
            theirs.append(spent(read).wall)
    ratio = median(size / a / (stored / b) for a, b in zip(mine, theirs, strict=True))
    notes = f"in stored bytes {ratio * stored / size:.2f}"
    report.add(
        Row(
            "s3_restore_vs_server",
            median(size / 1e9 / seconds for seconds in mine),
            "GB/s",
            "ranged GETs alone",
            median(stored / 1e9 / seconds for seconds in theirs),
            ratio,
            f"ratio >= {SERVER_SHARE}",
            ratio >= SERVER_SHARE,
            notes,
        )
    )


@contextmanager
def fresh(parent: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=parent, prefix="cw-bench-") as folder:
        yield Path(folder)


def main() -> int:
    parser = options_of(__doc__ or "")
    parser.add_argument(
        "--images", type=Path, metavar="FOLDER", help="keep the images there, and use those that are there"
    )
    options = parser.parse_args()
    need_peers("restic", "borg", "zstd")
    report = Report("storage")
    rounds = 1 if options.quick else 3
    small, large = QUICK_WIDTHS if options.quick else WIDTHS
    with fresh(Path("/var/tmp")) as kept:  # 6 GB that need not stay in memory
        folder = options.images or kept
        images = Images.of(folder)
        if not images.large.exists():
            make_images(images, width=small, large_width=large)
        for measure in (two_snapshots, against_zstd, against_server):
            with fresh(Path("/dev/shm")) as scratch:
                measure(report, images, scratch, rounds)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
