"""Storing and restoring a rank through S3 over TLS. The server's process is not counted."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

from botocore.httpsession import URLLib3Session

from benchmarks.report import Row, at_most
from benchmarks.scale.costs import Cost, measured
from benchmarks.scale.take_pages import BUFFERS, THREADS, tensors
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.read.bytes_streams import PlainSink
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.stream_writer import WriterSizes
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.s3.servers import KEYS

GIL_GOAL = 0.1
_IN_FLIGHT = Settings().upload_limit


@contextmanager
def _bucket() -> Iterator[Backend]:
    os.environ.update(KEYS, AWS_EC2_METADATA_DISABLED="true", no_proxy="*")
    with tempfile.TemporaryDirectory(prefix="cw-scale-") as folder:
        command = [sys.executable, "-m", "tests.support.s3.memory_store", folder]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
            assert server.stdout is not None
            yield open_backend(server.stdout.readline().strip())


@contextmanager
def _counted(name: str, size: int) -> Iterator[Cost]:
    def send(session: URLLib3Session, request: object) -> object:
        sent.append(None)
        return real(session, request)

    real, sent = URLLib3Session.send, list[None]()
    with patch.object(URLLib3Session, "send", send), measured(name, "GB", size / 1e9) as cost:
        yield cost
    cost.requests = len(sent)


def _take_and_restore(tensor_count: int) -> list[Cost]:
    memory = tensors(tensor_count)
    pages = ProcessPages(os.getpid(), [(memory.ctypes.data, memory.ctypes.data + len(memory))])
    with _bucket() as backend:
        repository = Repository.init(backend, keys=[KeyFile(bytes(32), "benchmark")])
        broker, sizes = LocalBroker(ChunkIndex(())), WriterSizes(uploaders=_IN_FLIGHT)
        with (
            _counted("take, S3 over TLS", len(memory)) as take,
            TreeWriter(repository, broker, threads=THREADS, memory=BUFFERS, sizes=sizes) as writer,
        ):
            writer.add_stream("pages", pages, "pages")
            ref = writer.finish({})
            assert writer.packs_exist()
        with _counted("restore, S3 over TLS", len(memory)) as restore:
            TreeReader(repository, ref).restore_pages(
                {"pages": PlainSink()}, threads=THREADS, downloads=_IN_FLIGHT, memory=BUFFERS
            )
    return [take, restore]


def _transfers(packs: int) -> list[Cost]:
    """Whole packs, without the work on their content."""
    pack = memoryview(os.urandom(WriterSizes().pack_target))
    names = [layout.pack_name(f"{number % 4:064x}") for number in range(packs)]

    def cost_of(name: str, transfer: Callable[[str], object]) -> Cost:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(transfer, names[:4]))  # opens the connections
            with _counted(name, packs * len(pack)) as cost:
                list(pool.map(transfer, names))
        return cost

    with _bucket() as backend:
        return [
            cost_of("upload alone, S3 over TLS", lambda name: backend.put(name, pack)),
            cost_of("download alone, S3 over TLS", lambda name: len(backend.get_range(name, 0, len(pack)))),
        ]


def measure(quick: bool) -> list[Cost | Row]:
    tenth = 4 if quick else 30
    small = _take_and_restore(tenth)
    large = [*_take_and_restore(10 * tenth), *_transfers(4 if quick else 48)]
    rows = [
        at_most(f"s3_{name}_gil", cost.gil / cost.count, unit="s/GB", most=GIL_GOAL)
        for name, cost in zip(("take", "restore", "upload", "download"), large, strict=True)
    ]
    return [*small, *large, *rows]
