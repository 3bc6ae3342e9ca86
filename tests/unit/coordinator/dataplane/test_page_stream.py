"""The link for pages, over real sockets."""

from __future__ import annotations

import mmap
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.dataplane import page_stream
from cw_snapshot.coordinator.dataplane.page_lanes import (
    JOIN,
    LARGEST_BATCH,
    WINDOW,
    CompressionChooser,
    receive_numbers,
)
from cw_snapshot.coordinator.dataplane.page_stream import (
    MIN_LANES,
    PagePath,
    PageStreamError,
    PageStreamReceiver,
    PageStreamSender,
)
from cw_snapshot.coordinator.protocol.encrypted_connection import _WAKE_BYTES, EncryptedConnection
from cw_snapshot.snapshot.criu.images import VMA_ANON_PRIVATE, Vma
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE
from cw_snapshot.snapshot.memory.pages import ProcessSink
from cw_snapshot.snapshot.memory.staging.page_staging import PageStaging
from cw_snapshot.snapshot.migration.address_space import PageSet, interleaved
from cw_snapshot.snapshot.migration.batches import BatchDecoder, pages_in_batch
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES

KEY, HOST, PATIENT = bytes(range(32)), "127.0.0.1", timedelta(seconds=30)


def pack(data):
    def fill(buffer):
        buffer[: len(data)] = data
        return len(data)

    return fill


@pytest.fixture
def sender():
    with closing(PageStreamSender(HOST, KEY)) as made:
        yield made


def join(sender, take_in, failed=lambda _: None, before=lambda: None):
    with ThreadPoolExecutor(1) as aside:
        accepted = aside.submit(sender.accept, PATIENT)
        before()
        PageStreamReceiver(HOST, take_in, failed).connect(sender.port, KEY, PATIENT)
        accepted.result()


def test_every_parcel_has_arrived_once_when_send_returns(sender):
    got, sent = [], [os.urandom(BATCH_BYTES), b"", *(bytes([n]) * 50_000 for n in range(70))]
    join(sender, lambda parcel: got.append(bytes(parcel)))
    assert sender.probe() > 0
    sender.send(map(pack, sent))
    assert sorted(got) == sorted(sent)
    assert sender.wire_bytes < sum(map(len, sent)), "some were compressed"


@pytest.mark.parametrize(("rate", "size"), [(1e7, BATCH_BYTES), (5e10, LARGEST_BATCH)])
def test_a_fast_link_gets_large_batches(sender, monkeypatch, rate, size):
    monkeypatch.setattr(sender, "_measure", lambda _: (rate, {HOST: rate}))
    monkeypatch.setattr(CompressionChooser, "_SAMPLE_EVERY", 2)
    got = []
    join(sender, lambda batch: got.append(bytes(batch)))
    sender.probe()
    assert sender.batch_bytes == size
    batch = os.urandom(1024) * (size // 1024)
    sender.send([pack(batch)] * 2)
    assert got == [batch] * 2
    assert size < sender.wire_bytes < 2 * size, "one was compressed"


@pytest.mark.parametrize("extra", [-17, -16, -15, 0, 1, 700_001])
def test_no_frame_waits_for_bytes_that_do_not_come(sender, extra):
    """The reader of a large frame is woken late, which must hold up neither its end nor a small frame."""
    got, sent = [], [os.urandom(_WAKE_BYTES + extra), b"small"]
    join(sender, lambda batch: got.append(bytes(batch)))
    for batch in sent:
        sender.send([pack(batch)], urgent=True)
    assert got == sent


def test_a_caller_without_the_key_does_not_get_in_or_in_the_way(sender):
    def stranger():
        with pytest.raises(PageStreamError):
            PageStreamReceiver(HOST, pytest.fail, print).connect(sender.port, bytes(32), PATIENT)

    got = []
    join(sender, lambda parcel: got.append(bytes(parcel)), before=stranger)
    sender.send([pack(b"x")])
    assert got == [b"x"]


def test_urgent_parcels_pass_pages_that_are_stuck(sender):
    passed = threading.Event()
    join(sender, lambda parcel: passed.set() if parcel == b"image" else passed.wait())
    with ThreadPoolExecutor(1) as aside:
        pages = aside.submit(sender.send, [pack(b"page")] * 20)
        sender.send([pack(b"image")], urgent=True)
        pages.result()


def test_a_failure_at_the_destination_ends_the_send(sender):
    join(sender, lambda _: 1 / 0)
    with pytest.raises(PageStreamError):
        sender.send([pack(b"x")] * 100)


def test_another_thread_breaks_a_wait_with_its_own_cause(sender):
    threading.Timer(0.05, sender.fail, [KeyError()]).start()
    with pytest.raises(KeyError):
        sender.accept(PATIENT)


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.integers(0, 26), st.integers(0, 255))
def test_frames_are_unreadable_and_neither_changed_nor_replayed(at, flip):
    with socket.create_server((HOST, 0)) as server, ThreadPoolExecutor(1) as aside:
        a, b = socket.create_connection(server.getsockname()), server.accept()[0]
        other = aside.submit(EncryptedConnection, b, KEY, 64, PATIENT)
        one, two = EncryptedConnection(a, KEY, 64, PATIENT, dialled=True), other.result()
    with a, b:
        one.send(1, b"secret")
        frame = bytearray(b.recv(27, socket.MSG_WAITALL))
        assert b"secret" not in frame
        frame[at] ^= flip
        a.sendall(frame * 2)
        a.shutdown(socket.SHUT_WR)
        if not flip:
            assert two.receive() == (1, b"secret")
        with pytest.raises(ConnectionError):
            two.receive()


@pytest.mark.parametrize(("rate", "saved", "times"), [(3e7, 0.6, 289), (3e7, 0.05, 10), (2e9, 0.6, 1)])
def test_compression_is_used_where_it_is_quicker(rate, saved, times):
    pace, used = CompressionChooser(), 0
    for _ in range(320):
        if pace.should_compress():
            used += 1
            pace.compressed(10**6, int(1e6 * saved), 1e6 / 4e8)
        pace.sent(10**6, 1e6 / rate)
    assert used == times


def test_lanes_use_every_address_that_answers():
    hosts, got = ["127.0.0.2", "127.0.0.3"], []
    with (
        closing(PageStreamSender(HOST, KEY, hosts)) as sender,
        ThreadPoolExecutor(1) as aside,
        socket.socket() as deaf,
    ):
        deaf.bind(("127.0.0.4", 0))
        accepted = aside.submit(sender.accept, PATIENT)
        more = [
            PagePath(*where, "", PATIENT)
            for where in (*((h, sender.ports[h]) for h in hosts), deaf.getsockname())
        ]

        def take_in(_):
            if threading.current_thread() not in got:  # later, the lanes need not get equal shares
                together.wait(30)
            got.append(threading.current_thread())

        receiver, together = PageStreamReceiver(HOST, take_in, lambda _: None), threading.Barrier(9)
        receiver.connect(sender.port, KEY, PATIENT, more, cores=9)
        accepted.result()
        assert receiver.notes == ["no pages come from 127.0.0.4: Connection refused"]
        assert sorted(lane.address for lane in sender._lanes) == sorted(3 * [HOST, *hosts])
        sender.send([pack(b"x")] * 9 * WINDOW)
    assert len(got) == 9 * WINDOW


def test_all_ranks_are_read_and_written_at_the_same_time(sender):
    memory = np.ones(2 * BATCH_BYTES, np.uint8)
    start, size = memory.ctypes.data, pages_in_batch(BATCH_BYTES) * PAGE_SIZE * 2
    reading, writing, written = threading.Barrier(MIN_LANES), threading.Barrier(MIN_LANES), []

    class Rank(ProcessSink):
        def write(self, pieces):
            written.append(self)
            writing.wait(30)

    def take_in(batch):
        pages = BatchDecoder().unpack(batch)
        staging.write(pages.ns_pid, pages.pieces)

    mapping = Vma(start, start + size, mmap.PROT_WRITE, mmap.MAP_PRIVATE, VMA_ANON_PRIVATE, 0)
    with ExitStack() as opened:
        ranks = {n: opened.enter_context(closing(Rank(os.getpid(), [mapping]))) for n in range(MIN_LANES)}
        staging = opened.enter_context(closing(PageStaging([], SimpleNamespace(version=(4, 1)))))
        staging.attach_processes(ranks)
        join(sender, take_in)
        sets = [PageSet(os.getpid(), n, np.arange(start, start + size, PAGE_SIZE, np.uint64)) for n in ranks]
        sender.send(interleaved(sets, lambda *_: reading.wait(30), BATCH_BYTES))
    assert set(written[:MIN_LANES]) == set(written[MIN_LANES:]) == set(ranks.values())


def test_a_full_window_waits_for_the_destination_and_no_sooner(sender):
    packed, go = threading.Semaphore(0), threading.Event()
    join(sender, lambda _: go.wait())
    with ThreadPoolExecutor(1) as aside:
        pages = aside.submit(sender.send, [lambda _: packed.release() or 1] * 100)
        try:
            assert all(packed.acquire(timeout=30) for _ in range(MIN_LANES * WINDOW))
            assert not packed.acquire(timeout=0.2)
            for lane in sender._lanes:
                assert not lane.link.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        finally:
            go.set()
        pages.result()


@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.integers(0, 5), st.binary(max_size=8))
def test_any_frame_in_place_of_a_join_gives_numbers_or_a_connection_error(kind, body):
    frames = SimpleNamespace(receive=lambda: (kind, memoryview(body)))
    if (kind, len(body)) == (JOIN, 4):
        assert len(receive_numbers(frames, JOIN, page_stream._PLACE)) == 2
    else:
        with pytest.raises(ConnectionError):
            receive_numbers(frames, JOIN, page_stream._PLACE)


@pytest.mark.parametrize(("alone", "used"), [(1e6, {HOST}), (9e8, {HOST, "127.0.0.2"})])
def test_an_interface_is_left_out_only_if_it_is_slow_by_itself_too(monkeypatch, alone, used):
    with closing(PageStreamSender(HOST, KEY, ["127.0.0.2"])) as sender, ThreadPoolExecutor(1) as aside:
        accepted = aside.submit(sender.accept, PATIENT)
        more = [PagePath("127.0.0.2", sender.ports["127.0.0.2"], "", PATIENT)]
        PageStreamReceiver(HOST, lambda _: None, lambda _: None).connect(sender.port, KEY, PATIENT, more)
        accepted.result()
        trials = iter([(1e9, {HOST: 1e9, "127.0.0.2": 1e6}), (alone, {}), (1e9, {})])
        monkeypatch.setattr(sender, "_measure", lambda _: next(trials))
        assert sender.probe() == 1e9
        assert {lane.address for lane in sender._lanes} == used
        assert len(sender.notes) == 2 - len(used)
