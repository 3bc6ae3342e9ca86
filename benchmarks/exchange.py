"""An export from 256 ranks beside the same bytes from 4, and what an import costs for each shard.

The tensors are sharded by rows, as FSDP2 does. The repository is a folder in which each request waits 25 ms,
or with --s3 a SeaweedFS on this machine. A time includes the manifests and the export's fsync.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from benchmarks.report import Report, Row, against, options_of
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.pages import Bytes
from cw_snapshot.tensors.exchange.exporting import export_checkpoint
from cw_snapshot.tensors.exchange.importing import import_checkpoint
from cw_snapshot.tensors.layout import Piece
from cw_snapshot.tensors.series import Series
from tests.support.s3 import servers

FEW = 4
MANY = 256
TENSORS = 32
ROWS = 2048
DELAY = 0.025
GOAL = 1.5


class DistantDirectory(DirectoryBackend):
    def head(self, name: str) -> int | None:
        time.sleep(DELAY)
        return super().head(name)

    def _get(self, name: str, offset: int, length: int | None, buffer: memoryview | None) -> Bytes:
        time.sleep(DELAY)
        return super()._get(name, offset, length, buffer)


def save(repository: Repository, ranks: int, mib: int) -> str:
    series = Series(repository, f"{mib}-by-{ranks}", EntryKind.CHECKPOINT)
    width = (mib << 20) // TENSORS // ROWS
    rows = ROWS // ranks
    names = [f"w{number}" for number in range(TENSORS)]
    random = np.random.default_rng(0)
    stored = []
    for rank in range(ranks):
        pieces = [Piece(name, "uint8", (ROWS, width), (rank * rows, 0), (rows, width)) for name in names]
        data = {piece: random.integers(0, 256, piece.nbytes, np.uint8) for piece in pieces}
        stored.append(series.write(rank, data, {"objects": {}, "paths": {name: [name] for name in names}}))
    series.commit(stored, None)
    return series.name


def export_seconds(backend: Backend, name: str, target: Path) -> float:
    begun = time.monotonic()
    export_checkpoint(Repository.open(backend), name, target, to="torch")
    seconds = time.monotonic() - begun
    target.unlink()
    return seconds


def import_row(repository: Repository, folder: Path) -> Row:
    export_checkpoint(repository, save(repository, MANY, 8), folder, to="dcp")
    begun = time.process_time()
    import_checkpoint(repository, "imported", folder)
    milliseconds = 1000 * (time.process_time() - begun)
    return Row("import of a DCP folder, for each shard", milliseconds / (MANY * TENSORS), "CPU ms")


def main() -> int:
    parser = options_of(__doc__)
    parser.add_argument("--s3", action="store_true", help="use SeaweedFS, without a delay")
    options = parser.parse_args()
    report = Report("exchange")
    with ExitStack() as made:
        folder = Path(made.enter_context(tempfile.TemporaryDirectory()))
        url = str(folder / "repository")
        if options.s3:
            os.environ.update(servers.KEYS, AWS_EC2_METADATA_DISABLED="true", no_proxy="*")
            url = made.enter_context(servers.running(servers.seaweedfs(folder / "s3"))).url("ours")
        repository = Repository.init(open_backend(url, create=True))
        backend = repository.backend if options.s3 else DistantDirectory(Path(url))
        for mib in (128,) if options.quick else (128, 2048):
            names = [save(repository, ranks, mib) for ranks in (MANY, FEW)]
            rounds = [[export_seconds(backend, name, folder / "out.pt") for name in names] for _ in range(3)]
            many, few = zip(*rounds, strict=True)
            title = f"export of {mib} MiB from {MANY} ranks"
            report.add(against(title, many, few, unit="s", peer=f"{FEW} ranks", most=GOAL))
        report.add(import_row(repository, folder / "dcp"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
