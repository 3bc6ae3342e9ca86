"""Clients that say nothing, or a byte now and then, at each kind of port."""

from __future__ import annotations

import os
import resource
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane import page_stream
from cw_snapshot.coordinator.dataplane.cache import peers
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.node import server
from cw_snapshot.coordinator.node.monitoring import link_probe
from cw_snapshot.coordinator.protocol import acceptor
from cw_snapshot.coordinator.protocol.acceptor import Acceptor
from cw_snapshot.coordinator.protocol.keyed_server import KeyedServer, listen_on
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.lab import certificates
from tests.support.engine import eventually

HOST, PLACES, NEVER = "127.0.0.1", 8, timedelta(hours=1)


@pytest.fixture(autouse=True)
def few_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "MAX_CLIENTS", PLACES)


@contextmanager
def silent(port: int, count: int = 3 * PLACES) -> Iterator[list[socket.socket]]:
    """From another address than the real client's, which is then safe however slow this machine is."""
    with ExitStack() as stack:
        made = (socket.create_connection((HOST, port), 30, ("127.0.0.2", 0)) for _ in range(count))
        yield [*map(stack.enter_context, made)]


def await_end(link: socket.socket) -> None:
    with suppress(ConnectionError):
        while link.recv(4096):
            pass


@contextmanager
def echoing(limit: timedelta) -> Iterator[int]:
    """Trusts a client after its first line, and echoes the second. The limit applies once a client is
    trusted, so that one may be slow."""

    def serve(link: socket.socket) -> None:
        with link.makefile("rb") as lines:
            if lines.readline().endswith(b"\n"):
                accepting.trust(link)
                accepting._limit = given
                with link:
                    link.sendall(b"+")
                    link.sendall(lines.readline())

    listener = socket.create_server((HOST, 0))
    accepting = Acceptor(listener, serve, limit)
    given, accepting._limit = accepting._limit, NEVER.total_seconds()
    accepting.start()
    try:
        yield listener.getsockname()[1]
    finally:
        listener.shutdown(socket.SHUT_RDWR)


def test_a_byte_now_and_then_gains_no_time_and_a_trusted_client_has_no_limit() -> None:
    with echoing(timedelta(seconds=1)) as port, socket.create_connection((HOST, port), 30) as real:
        real.sendall(b"key\n")
        assert real.recv(1) == b"+"
        with silent(port, 2) as (mute, slow):
            with pytest.raises(ConnectionError):
                for _ in range(600):
                    slow.send(b"x")
                    time.sleep(0.05)
            assert mute.recv(1) == b""
        real.sendall(b"late\n")
        assert real.recv(5) == b"late\n"


def test_the_address_with_the_most_clients_makes_room() -> None:
    before = set(threading.enumerate())
    with echoing(NEVER) as port, socket.create_connection((HOST, port), 30) as oldest, silent(port) as crowd:
        for link in crowd[: 1 - PLACES]:
            await_end(link)
        eventually("few threads", lambda: len(set(threading.enumerate()) - before) <= PLACES + 1)
        oldest.sendall(b"key\n")
        assert oldest.recv(1) == b"+"


def test_a_keyed_server_serves_only_clients_with_the_key(caplog: pytest.LogCaptureFixture) -> None:
    def authenticate(link: socket.socket) -> bytes:
        links.append(link)  # so that only the server closes it, and no garbage collection
        if link.recv(1) != b"k":
            raise ConnectionError("it has another key")
        return b"welcome"

    def answer_to(key: bytes) -> bytes:
        with socket.create_connection((HOST, keyed.port), 30) as link, link.makefile("rb") as answer:
            link.sendall(key)
            return answer.read()

    links: list[socket.socket] = []
    caplog.set_level("INFO", "cw_snapshot")
    with closing(KeyedServer("test", listen_on(HOST), authenticate, socket.socket.sendall, NEVER)) as keyed:
        keyed.start()
        assert [answer_to(b"x"), answer_to(b"k")] == [b"", b"welcome"]
    assert f"the test server refuses {HOST}: ConnectionError('it has another key')" in caplog.messages


def test_a_move(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_stream, "HANDSHAKE", NEVER)
    key, patient = os.urandom(32), timedelta(seconds=30)
    with closing(page_stream.PageStreamSender(HOST, key)) as sender, silent(sender.port) as crowd:
        with ThreadPoolExecutor(1) as aside:
            accepted = aside.submit(sender.accept, patient)
            page_stream.PageStreamReceiver(HOST, print, lambda _: None).connect(sender.port, key, patient)
            accepted.result()
        assert sender.probe() > 0
        await_end(crowd[-1])


def test_a_move_that_nobody_joins() -> None:
    sender = page_stream.PageStreamSender(HOST, bytes(32))
    with (
        closing(sender),
        silent(sender.port, 1),
        pytest.raises(page_stream.PageStreamError, match="timed out"),
    ):
        sender.accept(timedelta(seconds=0.1))


def test_a_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "HANDSHAKE", NEVER)
    monkeypatch.setattr(peers, "_HANDSHAKE", timedelta(seconds=30))
    cache = peers.CacheServer(NodeCache(tmp_path / "cache", 1000), HOST)
    with silent(cache.port, 2 * PLACES) as crowd:
        peer = peers.CachePeer("job", HOST, cache.port, cache.key("job").hex())
        with closing(peer), pytest.raises(FileNotFoundError):
            peer.read(f"packs/aa/{'a' * 64}", 0, memoryview(bytearray(1)))
        await_end(crowd[0])


def test_a_test_of_links(tmp_path: Path) -> None:
    settings, question = Settings(tmp_path), {"key": "k", "patience": 60, "seconds": 60}
    port = link_probe.listen("n", settings, question | {"nics": {"lo": HOST}})["ports"]["lo"]
    try:
        with silent(port):
            paths = [{"nic": "lo", "address": HOST, "peer": HOST, "port": port}]
            found = link_probe.measure("n", settings, question | {"paths": paths, "seconds": 0.01})
        assert found["results"][0]["error"] == ""
    finally:
        link_probe.close("n", settings, question)


def test_an_agents_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The places of silent clients become free again."""
    monkeypatch.setattr(server, "HANDSHAKE", timedelta(seconds=1))
    with monkeypatch.context() as patch:
        patch.setattr(resource, "getrlimit", lambda _: (2 * PLACES, 2 * PLACES))
        agent = grpc.server(ThreadPoolExecutor(1), options=server.listener_options())
    certificates.write_certificates("test", {"n1": HOST}, tmp_path)
    node, caller = (
        TlsIdentity(tmp_path / "ca.pem", tmp_path / f"{name}.pem", tmp_path / f"{name}.key")
        for name in ("n1", "coordinator")
    )
    port = agent.add_secure_port(f"{HOST}:0", node.server())
    agent.start()
    try:
        with silent(port) as crowd:
            crowd[0].send(b"\x16\x03\x01")  # the first bytes of TLS
            for link in crowd:
                await_end(link)
            with grpc.secure_channel(f"{HOST}:{port}", caller.client()) as channel:
                grpc.channel_ready_future(channel).result(60)
    finally:
        agent.stop(None).wait()
