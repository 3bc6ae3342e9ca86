"""Large bodies and many connections over TLS."""

from __future__ import annotations

import gc
import os
import socket
import struct
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
from botocore.auth import AUTH_TYPE_MAPS, S3SigV4Auth
from botocore.awsrequest import AWSRequest

from cw_snapshot.storage.backends import s3_clients
from cw_snapshot.storage.backends.s3 import open_s3
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoreFullError, StoreUnreachableError
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.pages import page_buffer
from cw_snapshot.storage.pipeline import WorkQueue
from cw_snapshot.storage.read.bytes_streams import BytesSink, BytesSource
from cw_snapshot.storage.read.read_plan import ReadLimits
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.request_pool import TimedRequestWindow
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.s3.memory_store import MemoryStore, Request, memory_store
from tests.support.s3.servers import Server
from tests.support.storage.doubles import SMALL_CHUNKS

DATA = os.urandom(16 << 20)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[MemoryStore]:
    with memory_store(tmp_path) as store:
        store.objects["x/a"] = DATA
        yield store


@pytest.mark.parametrize("length", [1000, (1 << 20) + 1, len(DATA) - 7])
def test_a_range_arrives_whole_and_leaves_its_connection_usable(server: MemoryStore, length: int) -> None:
    store, buffer = open_s3(server.url), memoryview(bytearray(length))
    assert store.get_range("a", 7, length) == store.get_range_into("a", 7, buffer) == DATA[7 : 7 + length]
    assert len(server.connections) == 1


def _end(request: Request) -> None:
    request.connection.shutdown(socket.SHUT_RDWR)


def _reset(request: Request) -> None:
    request.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    os.close(request.connection.detach())


def _forge(request: Request) -> None:
    with socket.fromfd(request.connection.fileno(), socket.AF_INET, socket.SOCK_STREAM) as plain:
        plain.sendall(b"\x17\x03\x03\x01\x00" + bytes(256))
    _stall(request)


def _stall(request: Request) -> None:
    request.rfile.read(1)  # until the client has left


@pytest.mark.slow_cases("_stall-timed out")
@pytest.mark.parametrize(
    ("fault", "said"),
    [(_end, "broke off"), (_reset, "reset|broke off"), (_forge, "BAD_RECORD_MAC"), (_stall, "timed out")],
)
def test_a_body_that_breaks_off_is_fetched_again(
    server: MemoryStore, monkeypatch: pytest.MonkeyPatch, fault: Callable[[Request], None], said: str
) -> None:
    def half(request: Request, body: memoryview) -> None:
        server.send_body = whole
        request.close_connection = True
        request.wfile.write(body[: len(body) // 2])
        fault(request)

    if fault is _stall:
        monkeypatch.setattr(s3_clients, "IDLE_TIMEOUT", timedelta(seconds=1))
    whole, server.send_body = server.send_body, half
    assert bytes(open_s3(server.url).get_range("a", 0, len(DATA))) == DATA
    server.send_body = half
    with pytest.raises(StoreUnreachableError, match=said):
        open_s3(f"{server.url}&patience=0").get_range("a", 0, len(DATA))


def test_an_upload_that_is_cut_off_is_sent_again(server: MemoryStore) -> None:
    def cut(request: Request) -> None:
        monkeypatch.undo()
        request.rfile.read(1 << 20)
        request.close_connection = True
        _reset(request)

    store = open_s3(server.url)
    store.check_writable()
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(Request, "do_PUT", cut)
        store.put("b", DATA)
    assert server.objects["x/b"] == DATA and len(server.connections) > 2


@pytest.mark.parametrize("tls", [True, False])
def test_the_refusal_of_a_large_upload_is_heard_though_the_server_hangs_up(tmp_path: Path, tls: bool) -> None:
    def refuse(request: Request) -> bool:
        request.answer(507, 0)
        request.close_connection = True
        return False

    with memory_store(tmp_path, tls=tls) as server:
        store = open_s3(f"{server.url}&patience=0")
        store.check_writable()
        with (
            patch.multiple(Request, handle_expect_100=refuse, do_PUT=refuse),
            pytest.raises(StoreFullError),
        ):
            store.put("b", DATA)


@pytest.mark.slow
def test_64_threads_open_64_connections_once(server: MemoryStore) -> None:
    store, together = open_s3(server.url), threading.Barrier(64)
    server.send_body = lambda request, body: (together.wait(120), request.wfile.write(body))
    with ThreadPoolExecutor(64) as pool:
        for _ in range(2):
            assert b"".join(pool.map(lambda at: store.get_range("a", at, 1), range(64))) == DATA[:64]
    assert len(server.connections) == 64


@pytest.mark.parametrize("checksum", ["crc32", "crc64nvme", "off"])
def test_a_real_server_accepts_each_kind_of_checksum(seaweedfs: Server, place: str, checksum: str) -> None:
    store = open_s3(seaweedfs.url(place, checksum=checksum))
    assert store.put_if_absent("b", DATA[:5000])
    assert (store.head("b"), store.get_range("b", 7, 9)) == (5000, DATA[7:16])


def test_awscrt_would_sign_no_body(server: MemoryStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes the place of the usual signer, and would hash each pack under the GIL."""

    class UsualSigner(S3SigV4Auth):
        def add_auth(self, request: AWSRequest) -> None:
            methods.add(request.method)
            super().add_auth(request)

    methods: set[str | None] = set()
    monkeypatch.setitem(AUTH_TYPE_MAPS, "s3v4", UsualSigner)
    open_s3(f"{server.url}&checksum=off").put("b", b"data")
    assert methods == {"GET", "DELETE"}


def test_each_request_has_the_session_token_and_a_refusal_is_not_repeated(
    server: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def head(request: Request) -> None:
        seen.append(request.headers["X-Amz-Security-Token"])
        answer(request)

    seen: list[str] = []
    answer = Request.do_HEAD
    monkeypatch.setattr(Request, "do_HEAD", head)
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    store = open_s3(server.url)
    assert [store.head(name) for name in ("a", "a", "absent")] == [len(DATA), len(DATA), None]
    assert seen == ["token"] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "at_once"), [(1 << 30, 32), (0, 4)])
def test_a_restore_from_a_slow_store_has_as_many_downloads_as_its_memory_allows(
    server: MemoryStore, memory: int, at_once: int
) -> None:
    def slowly(request: Request, body: memoryview) -> None:
        flying.add(request)
        most.append(len(flying))
        if len(flying) == at_once:
            enough.set()
        if len(most) > 32:  # the reader has added a download for each that has ended
            enough.wait(120)
        flying.remove(request)
        request.wfile.write(body)

    repository, data = Repository.init(open_s3(server.url), chunker=SMALL_CHUNKS), DATA[: 8 << 20]
    with TreeWriter(repository, LocalBroker(ChunkIndex(())), threads=1, memory=256 << 20) as writer:
        writer.add_stream("file", BytesSource(data), "files", len(data))
        reader, sink = TreeReader(repository, writer.finish({})), BytesSink(len(data))
    reader.locate()
    flying, most, enough, server.send_body = set[Request](), list[int](), threading.Event(), slowly
    ever = count()
    awaited = property(lambda _: next(ever), lambda *_: None)  # as on a machine with idle CPUs
    with patch.object(WorkQueue, "awaited_items", awaited, create=True):
        reader.restore_pages(
            {"file": sink}, threads=1, limits=ReadLimits(32 << 10), downloads=32, memory=memory
        )
    assert sink.value() == data and max(most) == at_once


def test_a_restores_buffers_are_freed_without_a_garbage_collection(server: MemoryStore) -> None:
    def noted(nbytes: int) -> object:
        buffer = page_buffer(nbytes)
        buffers.append(weakref.ref(buffer.base))
        return buffer

    repository, data, buffers = Repository.init(open_s3(server.url)), DATA[: 4 << 20], []
    with TreeWriter(repository, LocalBroker(ChunkIndex(())), threads=1, memory=256 << 20) as writer:
        writer.add_stream("file", BytesSource(data), "files", len(data))
        reader = TreeReader(repository, writer.finish({}))
    gc.disable()
    try:
        with patch("cw_snapshot.storage.read.reader.page_buffer", noted):
            assert reader.read_file("file") == data
        assert buffers and all(buffer() is None for buffer in buffers)
    finally:
        gc.enable()


def test_the_window_learns_that_the_server_has_refused_a_request(server: MemoryStore) -> None:
    def refuse_once(request: Request) -> None:
        monkeypatch.undo()
        request.send_error(503)

    store, window = open_s3(server.url), TimedRequestWindow(8, 8)
    with pytest.MonkeyPatch.context() as monkeypatch, patch.object(window, "end") as end:
        monkeypatch.setattr(Request, "do_HEAD", refuse_once)
        for _ in range(2):
            with window.request(1):
                store.head("a")
    assert [call.kwargs["retried"] for call in end.call_args_list] == [True, False]
