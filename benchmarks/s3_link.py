"""The rate at which a tree's pages go to SeaweedFS and come back, over a link with a round trip of 25 ms.

The peer moves the same packs with 160 threads and our S3 client, and does nothing with their content.

Two cores can't fill a link of 64 of S3's connections, which carry 85 MB/s each. So the shaped link is a scale
model. A TCP window holds each connection to 0.5 MB/s, and packs have 192 KiB, so that a request takes 0.4 s
as at S3. The link carries 400 Mbit/s, which needs about 100 requests. The pages take it 14 s, like a node's
at 400 Gbit/s. Manifests and indexes don't shrink with the model, so they are left out of the time.
The unshaped link has only the delay, and packs of the usual size. There the processors are the bound.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np

from benchmarks.report import Report, Row, options_of
from benchmarks.scale.take_pages import TENSOR_BYTES, Memory, tensors
from benchmarks.shaped_link import inside, store_behind_link
from cw_snapshot._system.destinations import Destination, spans_of
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.request_limits import request_limits
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit
from cw_snapshot.coordinator.host.thread_priority import yield_to_job
from cw_snapshot.lab import namespaces
from cw_snapshot.snapshot.memory.pages import ProcessPages
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.chunker import ChunkerParams
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ManifestRef
from cw_snapshot.storage.read.bytes_streams import PlainSink
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.stream_writer import WriterSizes
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.s3 import servers

NODE = f"cwbench{os.getpid()}-node"
GOAL = 0.9
ADDRESSES = ("10.0.9.1", "10.0.9.2")
MTU = 4400
"""Large enough that the relay has room for the packets in flight, and small enough for three in a window."""
PEER, PEER_THREADS = "plain parallel client", 160
MEMORY = 4 << 30
FOLLOWING, FIXED = Settings(), Settings(uploads=64)


class ShapedLink(NamedTuple):
    name: str
    pack_bytes: int
    chunker: ChunkerParams | None = None
    megabits: int = 0
    tcp_window: int = 0


SHAPED = ShapedLink("400 Mbit/s", 192 << 10, ChunkerParams(64 << 10, 64 << 10), 400, 13_200)
UNSHAPED = ShapedLink("unshaped", WriterSizes().pack_target)


def fix_tcp_window(nbytes: int) -> None:
    """Have both ends of each new connection in this thread's namespace announce this window."""
    Path("/proc/sys/net/ipv4/tcp_window_scaling").write_text("0")
    chains = [
        f"chain {hook} {{ type filter hook {hook} priority 0; tcp window set {nbytes}; }}"
        for hook in ("input", "output")
    ]
    subprocess.run(
        ["nft", "-f", "-"], input="\n".join(["table ip link {", *chains, "}"]), text=True, check=True
    )


@contextmanager
def store_behind(link: ShapedLink) -> Iterator[servers.Server]:
    """An empty S3 server, with this thread and its new threads at the other end of the link."""
    with ExitStack() as made:
        made.callback(namespaces.delete, [NODE])
        namespaces.ip("netns", "add", NODE)
        node = Path("/run/netns", NODE)
        server = made.enter_context(store_behind_link(node, ADDRESSES, link.megabits, MTU))
        made.enter_context(inside(node))
        if link.tcp_window:
            fix_tcp_window(link.tcp_window)
        yield server


def take(url: str, pages: Memory, link: ShapedLink, settings: Settings) -> tuple[float, ManifestRef]:
    """Return the seconds until the last pack is durable, and the manifest."""
    most, first = request_limits(settings)
    sizes = WriterSizes(pack_target=link.pack_bytes, uploaders=most, first_uploaders=first)
    source = ProcessPages(os.getpid(), [(pages.ctypes.data, pages.ctypes.data + len(pages))])
    repository, broker = Repository.init(open_backend(url), chunker=link.chunker), LocalBroker(ChunkIndex(()))
    put, ends = repository.backend.put, []

    def timed_put(name: str, data: bytes) -> None:
        put(name, data)
        if name.startswith(layout.PACKS):
            ends.append(time.perf_counter())

    repository.backend.put = timed_put  # type: ignore[method-assign, assignment]
    with TreeWriter(
        repository, broker, threads=settings.threads, memory=MEMORY, sizes=sizes, worker_init=yield_to_job
    ) as writer:
        begun = time.perf_counter()
        writer.add_stream("pages", source, "pages")
        ref = writer.finish({})
    return max(ends) - begun, ref


def restore(url: str, ref: ManifestRef, pages: Memory, settings: Settings) -> float:
    """Return the seconds in which the pages are fetched, verified and written to new memory."""
    reader = TreeReader(Repository.open(open_backend(url)), ref)
    reader.locate()
    most, first = request_limits(settings)
    target = np.zeros(len(pages), np.uint8)
    sink = PlainSink([Destination(spans_of(pages.ctypes.data, len(pages), target.ctypes.data))])
    begun = time.perf_counter()
    reader.restore_pages(
        {"pages": sink}, threads=settings.threads, downloads=most, first_downloads=first, memory=MEMORY
    )
    seconds = time.perf_counter() - begun
    assert np.array_equal(target.view(np.uint64), pages.view(np.uint64))
    return seconds


def plainly(transfer: Callable[[StoredObject], object], packs: list[StoredObject]) -> float:
    begun = time.perf_counter()
    with ThreadPoolExecutor(PEER_THREADS) as pool:
        list(pool.map(transfer, packs))
    return time.perf_counter() - begun


def one_round(link: ShapedLink, pages: Memory, *, fixed: bool) -> Iterator[tuple[str, float, float]]:
    """Yield the name of each row, with our MB/s and the peer's."""
    with store_behind(link) as server:
        url = server.url("ours")
        seconds, ref = take(url, pages, link, FOLLOWING)
        source, target = open_backend(url), open_backend(server.url("peer"))
        target.check_writable()
        packs = list(source.list(layout.PACKS))
        megabytes = sum(pack.size for pack in packs) / 1e6
        up = megabytes / plainly(lambda pack: target.put(pack.name, pages.data[: pack.size]), packs)
        yield f"take, {link.name}", megabytes / seconds, up
        down = megabytes / plainly(lambda pack: len(source.get_range(pack.name, 0, pack.size)), packs)
        yield f"restore, {link.name}", megabytes / restore(url, ref, pages, FOLLOWING), down
        if fixed:
            yield "restore, `uploads: 64`", megabytes / restore(url, ref, pages, FIXED), down
            yield "take, `uploads: 64`", megabytes / take(server.url("fixed"), pages, link, FIXED)[0], up


def measure(link: ShapedLink, pages: Memory, rounds: int, *, fixed: bool) -> Iterator[Row]:
    rates: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for _ in range(rounds):
        for name, ours, theirs in one_round(link, pages, fixed=fixed):
            rates[name].append((ours, theirs))
    for name, pairs in rates.items():
        ours, theirs = map(median, zip(*pairs, strict=True))
        ratio = median(a / b for a, b in pairs)
        if name.endswith(link.name):
            yield Row(name, ours, "MB/s", PEER, theirs, ratio, f"ratio >= {GOAL}", ratio >= GOAL)
        else:
            yield Row(name, ours, "MB/s", PEER, theirs, ratio)


def main() -> int:
    options, report = options_of(__doc__).parse_args(), Report("s3_link")
    os.environ.update(servers.KEYS, AWS_EC2_METADATA_DISABLED="true", no_proxy="*")
    raise_descriptor_limit()
    pages = tensors(800_000_000 // TENSOR_BYTES)
    rounds = 1 if options.quick else 3
    report.rows += measure(SHAPED, pages, rounds, fixed=not options.quick)
    report.rows += measure(UNSHAPED, pages, rounds, fixed=False)
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
