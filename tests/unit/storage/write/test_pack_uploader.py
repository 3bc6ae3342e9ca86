"""What lies where in packs, and what happens while they wait for the store."""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.packs import Frames, PackBuilder, read_footer
from cw_snapshot.storage.interfaces import Claim
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.pipeline import BufferPool, PipelineMonitor
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.buffers import WriterSizes, divide_memory
from cw_snapshot.storage.write.pack_uploader import PackUploader
from tests.support.engine import eventually
from tests.support.storage.doubles import (
    MIB,
    SMALL_CHUNKS,
    SMALL_SIZES,
    FaultyBackend,
    MemoryBackend,
    Pieces,
    PieceSource,
    pages_of,
    pour,
    random_pages,
    store,
    writer,
)
from tests.support.storage.pack_frames import Frame, batch
from tests.support.storage.strategies import pieces


def test_packs_wait_while_the_uploaders_are_busy(backend: MemoryBackend) -> None:
    entered, go_on = threading.Event(), threading.Event()

    def hold(verb: str, name: str) -> None:
        entered.set()
        assert go_on.wait(60)

    monitor = PipelineMonitor()
    buffers = BufferPool(monitor, lambda: np.empty(MIB, np.uint8), 3)
    cipher = RepositoryCipher("0" * 32, None)
    lanes = PackUploader(
        monitor, FaultyBackend(backend, hold), buffers, cipher, target=1, max_entries=8, uploaders=1
    )
    frame = Frame(b"i" * 32, 0, PAGE_SIZE, bytes(PAGE_SIZE))
    lanes.append("lane", batch(frame))  # one frame fills a pack
    assert entered.wait(60)
    assert not lanes.backlogged
    lanes.append("lane", batch(frame))
    assert lanes.backlogged
    go_on.set()
    lanes.finish()
    assert not lanes.backlogged


@pytest.mark.parametrize(("uploaders", "buffers", "at_once"), [(64, 100, 64), (64, 40, 40), (3, 100, 3)])
def test_a_slow_store_gets_as_many_uploads_as_the_setting_and_the_memory_allow(
    backend: MemoryBackend, uploaders: int, buffers: int, at_once: int
) -> None:
    together, flying, most = threading.Barrier(at_once), set(), []

    def hold(verb: str, name: str) -> None:
        flying.add(name)
        most.append(len(flying))
        together.wait(60)
        flying.remove(name)

    monitor = PipelineMonitor()
    pool = BufferPool(monitor, lambda: np.empty(MIB, np.uint8), buffers)
    cipher = RepositoryCipher("0" * 32, None)
    lanes = PackUploader(
        monitor, FaultyBackend(backend, hold), pool, cipher, target=1, max_entries=8, uploaders=uploaders
    )
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("cw-upload")]
    for number in range(2 * at_once):
        lanes.append("lane", batch(Frame(number.to_bytes(32), 0, PAGE_SIZE, bytes(PAGE_SIZE))))
    assert len(lanes.finish()) == 2 * at_once and max(most) == at_once


@pytest.mark.parametrize(("backlog", "uploads", "held"), [(0, 4, 6), (0, 16, 21), (30 * MIB, 4, 30)])
def test_beyond_the_backlog_packs_get_buffers_only_for_the_uploads_in_flight(
    backend: MemoryBackend, backlog: int, uploads: int, held: int
) -> None:
    go_on, monitor = threading.Event(), PipelineMonitor()
    pool = BufferPool(monitor, lambda: np.empty(MIB, np.uint8), 100)
    stalled, cipher = FaultyBackend(backend, lambda *_: go_on.wait(60)), RepositoryCipher("0" * 32, None)
    limits = {"uploaders": 64, "first_uploaders": uploads, "backlog": backlog}
    lanes = PackUploader(monitor, stalled, pool, cipher, target=1, max_entries=8, **limits)

    def fill() -> None:
        for number in range(50):
            lanes.append("lane", batch(Frame(number.to_bytes(32), 0, PAGE_SIZE, bytes(PAGE_SIZE))))

    filler = threading.Thread(target=fill)
    filler.start()
    try:
        eventually("it waits for a buffer", lambda: monitor.changed in monitor._waiting)
        assert pool.taken == held
    finally:
        go_on.set()
        filler.join()
    assert len(lanes.finish()) == 50


def test_uploads_multiply_while_the_store_keeps_its_speed(backend: MemoryBackend) -> None:
    flying, most = set(), []

    def hold(verb: str, name: str) -> None:
        flying.add(name)
        most.append(len(flying))
        time.sleep(0.1)
        flying.remove(name)

    monitor, cipher = PipelineMonitor(), RepositoryCipher("0" * 32, None)
    pool = BufferPool(monitor, lambda: np.empty(MIB, np.uint8), 200)
    limits = {"uploaders": 16, "first_uploaders": 4}
    lanes = PackUploader(
        monitor, FaultyBackend(backend, hold), pool, cipher, target=1, max_entries=8, **limits
    )
    for number in range(120):
        lanes.append("lane", batch(Frame(number.to_bytes(32), 0, PAGE_SIZE, bytes(PAGE_SIZE))))
    assert len(lanes.finish()) == 120 and 4 < max(most) <= 16


def test_no_pack_is_stored_before_its_last_frame_is_in_it(
    backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is sealed when there is no more room, and filled after that."""
    stored = threading.Event()
    fill = PackBuilder.fill

    def slow(self: PackBuilder, at: int, frames: Frames) -> None:
        assert not stored.wait(0.2), "the longer, the surer an error would be seen"
        fill(self, at, frames)

    monkeypatch.setattr(PackBuilder, "fill", slow)
    monitor = PipelineMonitor()
    buffers = BufferPool(monitor, lambda: np.empty(MIB, np.uint8), 2)
    watched = FaultyBackend(backend, lambda verb, name: stored.set())
    cipher = RepositoryCipher("0" * 32, None)
    lanes = PackUploader(monitor, watched, buffers, cipher, target=1, max_entries=8, uploaders=1)
    data = random_pages(1)
    lanes.append("lane", batch(Frame(b"i" * 32, 0, PAGE_SIZE, data)))
    (pack,) = lanes.finish()
    assert data in backend.objects[pack_name(pack.digest)]


@pytest.mark.parametrize("restorable", [False, True])
def test_a_job_chooses_a_packs_salt_when_it_is_full(backend: MemoryBackend, restorable: bool) -> None:
    """tests/s3/test_own_checkpoints.py shows it with a real restore."""
    monitor = PipelineMonitor()
    memory, cipher = np.empty(MIB, np.uint8), RepositoryCipher("0" * 32, bytes(32))
    buffers = BufferPool(monitor, lambda: memory, 1)
    lanes = PackUploader(
        monitor, backend, buffers, cipher, target=MIB // 2, max_entries=8, uploaders=1, restorable=restorable
    )
    chunks = [bytes([number]) * PAGE_SIZE for number in range(3)]
    for chunk in chunks:
        lanes.append("lane", batch(Frame(chunk[:32], 0, PAGE_SIZE, chunk)))
    begun = memory[:64].tobytes()
    (pack,) = lanes.finish()
    data, opener = backend.objects[pack_name(pack.digest)], cipher.for_pack(pack.salt)
    assert pack.salt in data[:64] and (pack.salt in begun) != restorable
    places = pack.entries[["offset", "stored"]].tolist()
    assert [opener.decrypt(data[at : at + size], at) for at, size in places] == chunks


def test_who_waits_for_the_store_compresses_more(
    repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = []
    for waiting in (False, True):
        monkeypatch.setattr(PackUploader, "backlogged", waiting)
        with writer(repository, broker=LocalBroker(ChunkIndex([]))) as tree:
            tree.add_stream("text", BytesSource(Path(inspect.__file__).read_bytes()), "lane")
            tree.finish({})
            stored.append(tree.stats.stored_bytes)
    assert stored[1] < stored[0]


# --- order in packs ---------------------------------------------------------------------------


def test_packs_keep_the_order_of_the_addresses(
    repository: Repository, backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever order the workers finish in: a restore should read packs from front to back."""
    rng = np.random.default_rng(0)
    append = PackUploader.append

    class Jumbling(LocalBroker):
        def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
            time.sleep(float(rng.uniform(0, 0.01)))
            return super().claim(ids)

    def hesitating(self: PackUploader, lane: str, frames: Frames, placed: Callable[[], None]) -> None:
        time.sleep(float(rng.uniform(0, 0.01)))
        append(self, lane, frames, placed)

    monkeypatch.setattr(PackUploader, "append", hesitating)
    data = random_pages(600)
    broker = Jumbling(ChunkIndex([]))
    sizes = WriterSizes(read_unit=8 * PAGE_SIZE, pack_target=4 * MIB, pack_entries=1024)
    ref = store(repository, {"mem": [(0, data)]}, threads=4, broker=broker, sizes=sizes, memory=16 * MIB)
    name = backend.only("packs/")
    footer = read_footer(backend, name, len(backend.objects[name]), repository.cipher)
    order = [entry["id"].tobytes() for entry in footer.entries]
    tree = TreeReader(repository, ref)
    numbers = tree.streams["mem"].extents["chunk"].tolist()
    assert numbers == list(range(len(order)))
    assert order == [row.tobytes() for row in tree._manifest.chunks]


@given(pieces(), st.floats(0, 1))
def test_reading_may_begin_anywhere(stream: Pieces, begin: float) -> None:
    repository = Repository.init(MemoryBackend(), chunker=SMALL_CHUNKS)
    with writer(repository) as tree:
        tree.add_stream("mem", PieceSource(stream), "lane", begin=begin)
        ref = tree.finish({})
    starts = TreeReader(repository, ref).streams["mem"].extents["start"]
    assert (np.diff(starts) > 0).all()
    assert pour(repository, ref)["mem"].pages == pages_of(stream)


def test_what_is_read_first_lies_first_in_the_pack(repository: Repository, backend: MemoryBackend) -> None:
    with writer(repository, sizes=WriterSizes(read_unit=8 * PAGE_SIZE), memory=256 * MIB) as tree:
        tree.add_stream("mem", PieceSource([(0, random_pages(100))]), "lane", begin=0.5)
        ref = tree.finish({})
    name = backend.only("packs/")
    footer = read_footer(backend, name, len(backend.objects[name]), repository.cipher)
    order = [entry["id"].tobytes() for entry in footer.entries]
    reader = TreeReader(repository, ref)
    extents = reader.streams["mem"].extents
    half = int(np.searchsorted(extents["start"], 50 * PAGE_SIZE))
    assert extents["start"][half] == 50 * PAGE_SIZE
    ids = [row.tobytes() for row in reader._manifest.chunks]
    assert order == ids[half:] + ids[:half]


def test_lanes_do_not_share_packs(repository: Repository, backend: MemoryBackend) -> None:
    streams = {"one": [(0, random_pages(100, 1))], "two": [(0, random_pages(100, 2))]}
    ref = store(repository, streams)
    tree = TreeReader(repository, ref)
    of_stream = {
        name: {tree._manifest.chunks[n].tobytes() for n in stream.extents["chunk"].tolist()}
        for name, stream in tree.streams.items()
    }
    for name in backend.names("packs/"):
        entries = read_footer(backend, name, len(backend.objects[name]), repository.cipher).entries
        ids = {entry["id"].tobytes() for entry in entries}
        assert ids <= of_stream["one"] or ids <= of_stream["two"]


def test_more_lanes_than_buffers(repository: Repository) -> None:
    """Packs get smaller; nothing stands still."""
    streams = {f"lane/{n}": [(0, random_pages(40, n))] for n in range(20)}
    budget = 1536 << 10
    assert divide_memory(budget, SMALL_SIZES, SMALL_CHUNKS, 3).packs == 2
    errors: list[BaseException] = []
    with writer(repository, memory=budget, threads=3) as tree:

        def add(name: str) -> None:
            try:
                tree.add_stream(name, PieceSource(streams[name]), lane=name)
            except BaseException as error:
                errors.append(error)

        threads = [threading.Thread(target=add, args=(name,)) for name in streams]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
        assert not errors
        ref = tree.finish({})
    for name, sink in pour(repository, ref).items():
        assert sink.pages == pages_of(streams[name])
