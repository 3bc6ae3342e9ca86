"""A store that fails, is slow, or is gone for a while."""

from __future__ import annotations

import secrets
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.backends.s3 import S3Backend, open_s3
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    BucketNotFoundError,
    ObjectTooShortError,
    StoreDeniedError,
    StoreError,
    StoreKeysError,
    StoreUnreachableError,
)
from tests.support.s3 import servers
from tests.support.s3.proxy import Close, Cut, Fault, Proxy, Slow, Status, Swallow, Without, proxy_to
from tests.support.s3.servers import BUCKET, Server

DATA = secrets.token_bytes(300_000)
PASSING = [
    [Status(500, "InternalError")] * 3,
    [Status(503, "SlowDown"), Status(429, "TooManyRequests")],
    [Status(409, "ConditionalRequestConflict")],
    [Close(), Close()],
    [Swallow()],
    [Cut(5), Cut(12)],
    [Slow(0.5)],
]
"""Faults after which another try helps."""


@pytest.fixture
def proxy(seaweedfs: Server) -> Iterator[Proxy]:
    with proxy_to(seaweedfs.port) as proxy:
        yield proxy


@pytest.fixture
def store(proxy: Proxy, place: str) -> S3Backend:
    backend = open_s3(f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}")
    backend.put("there", DATA)
    return backend


@pytest.mark.slow_cases("Close-Close", "Cut-Cut", "Slow", "Status-Status-Status", "Status-Status")
@pytest.mark.parametrize("faults", PASSING, ids=lambda f: "-".join(type(x).__name__ for x in f))
def test_another_try_helps(store: S3Backend, proxy: Proxy, faults: list[Fault]) -> None:
    for verb in (
        lambda: store.put("new", DATA),
        lambda: store.put_if_absent(secrets.token_hex(4), DATA),
        lambda: store.get_range("there", 5, 250_000) == DATA[5:250_005],
        lambda: store.get_range("there") == DATA,
        lambda: store.get_whole("there", len(DATA)) == DATA,
        lambda: store.head("there") == len(DATA),
        lambda: [found.name for found in store.list("")],
        lambda: store.delete("gone"),
    ):
        proxy.inject(*faults)
        assert verb() in (None, True) or isinstance(verb(), list)
        assert proxy.left == 0
    assert bytes(store.get_range("new")) == DATA


@pytest.mark.parametrize("after", [5, 20, 40, 100, 150, 200, 300, 400, 600, 1000, 200_000])
def test_an_answer_that_breaks_off_is_never_taken_for_whole(
    store: S3Backend, proxy: Proxy, after: int
) -> None:
    """Wherever: in the status, in the headers, in the body."""
    for number in range(10):
        store.put(f"more/{number}", b"x" * number)
    for verb, expected in (
        (lambda: bytes(store.get_range("there")), DATA),
        (lambda: bytes(store.get_range("there", 7, 200_000)), DATA[7:200_007]),
        (lambda: store.get_whole("there", len(DATA)), DATA),
        (lambda: store.head("there"), len(DATA)),
        (lambda: store.head("not-there"), None),
        (
            lambda: sorted((f.name, f.size) for f in store.list("more/")),
            [(f"more/{n}", n) for n in range(10)],
        ),
    ):
        proxy.inject(Cut(after))
        assert verb() == expected


def test_a_server_that_does_not_know_ranges(moto: Server, place: str) -> None:
    with proxy_to(moto.port) as proxy:
        store = open_s3(f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}")
        store.put("there", DATA)
        proxy.inject(*[Without(b"range")] * 20)
        for offset, length in ((0, 10), (7, 200_000), (299_000, 1000), (5, None)):
            assert store.get_range("there", offset, length) == DATA[offset:][:length]
        with pytest.raises(ObjectTooShortError):
            store.get_range("there", 299_000, 1001)
        with pytest.raises(ObjectTooShortError):
            store.get_range("there", 300_001, 1)
        assert proxy.left <= 20 - 6


def test_whoever_made_it_made_it_though_the_answer_was_lost(store: S3Backend, proxy: Proxy) -> None:
    proxy.inject(Swallow())
    assert store.put_if_absent("mine", b"first")
    proxy.inject(Swallow())
    assert not store.put_if_absent("mine", b"second")
    assert bytes(store.get_range("mine")) == b"first"


@pytest.mark.slow
def test_a_store_that_stays_away_ends_the_patience(proxy: Proxy, place: str) -> None:
    store = open_s3(f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}&patience=2")
    store.put("a", DATA)
    proxy.inject(*[Status(500, "InternalError")] * 1000)
    for verb in (lambda: store.put("b", DATA), lambda: store.get_range("a", 0, 10)):
        begun = time.monotonic()
        with pytest.raises(StoreUnreachableError) as error:
            verb()
        assert 2 <= time.monotonic() - begun < 12
        assert error.value.exit_code == ExitCode.UNREACHABLE
        assert error.value.evidence[-1].startswith("tried ")


def test_an_operation_that_ends_does_not_wait_for_the_store(store: S3Backend, proxy: Proxy) -> None:
    stopped = threading.Event()
    view = store.with_cancellation(stopped.is_set)
    proxy.inject(*[Status(500, "InternalError")] * 1000)
    threading.Timer(0.5, stopped.set).start()
    begun = time.monotonic()
    with pytest.raises(StoreUnreachableError):
        view.put("b", DATA)
    assert time.monotonic() - begun < 10
    proxy.inject()
    store.put("b", DATA)  # the store itself has not ended


@pytest.mark.slow
def test_a_store_that_was_gone_for_a_while(tmp_path: Path) -> None:
    """Killed, and started again on the same data a few seconds later; then silent for some."""
    with servers.running(servers.seaweedfs(tmp_path)) as server:
        store = open_s3(server.url("x"))
        store.put("before", DATA)
        server.end()
        waiting = threading.Thread(target=store.put, args=("during", DATA))
        waiting.start()
        time.sleep(3)
        server.start()
        waiting.join()
        assert server.process is not None
        server.process.send_signal(signal.SIGSTOP)
        threading.Timer(2, server.process.send_signal, [signal.SIGCONT]).start()
        assert bytes(store.get_range("before", 0, 1000)) == DATA[:1000]
        assert bytes(store.get_range("during")) == DATA


@pytest.mark.slow
def test_nobody_listens_at_the_address(place: str) -> None:
    """The first contact is not waited for as long: the address is more likely wrong than the store down."""
    (port,) = servers.free_ports(1)
    store = open_s3(f"s3://{BUCKET}/{place}?endpoint=http://127.0.0.1:{port}")
    begun = time.monotonic()
    with pytest.raises(StoreUnreachableError) as error:
        store.head("config")
    assert time.monotonic() - begun < 25
    assert str(port) in error.value.message
    assert "Connection refused" in str(error.value)


@pytest.mark.parametrize(
    ("wrong", "kind", "told"),
    [
        ({"AWS_ACCESS_KEY_ID": "nobody"}, StoreKeysError, "InvalidAccessKeyId"),
        ({"AWS_SECRET_ACCESS_KEY": "wrong"}, StoreKeysError, "SignatureDoesNotMatch"),
        ({"AWS_PROFILE": "none-of-this-name"}, StoreKeysError, "none-of-this-name"),
    ],
    ids=["key", "secret", "profile"],
)
def test_keys_that_are_not_accepted(
    seaweedfs: Server,
    monkeypatch: pytest.MonkeyPatch,
    wrong: dict[str, str],
    kind: type[StoreError],
    told: str,
) -> None:
    for name, value in wrong.items():
        monkeypatch.setenv(name, value)
    for ask in (lambda store: store.put("a", b""), Repository.open):
        with pytest.raises(kind) as error:
            ask(open_s3(seaweedfs.url("x")))
        assert error.value.exit_code == ExitCode.NOT_PERMITTED
        assert told in str(error.value)


def test_no_keys(seaweedfs: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in servers.KEYS:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(StoreKeysError) as error:
        open_s3(seaweedfs.url("x")).put("a", b"")
    assert "AWS_ACCESS_KEY_ID" in str(error.value)


def test_a_bucket_that_is_not_there(moto: Server) -> None:
    url = moto.url("x").replace(f"//{BUCKET}/", "//no-such-bucket/")
    with pytest.raises(BucketNotFoundError) as error:
        open_s3(url).put("a", b"")
    assert error.value.exit_code == ExitCode.NOT_FOUND
    with pytest.raises(BucketNotFoundError):
        list(open_s3(url).list(""))
    with pytest.raises(BucketNotFoundError):
        Repository.open(open_s3(url))


def test_what_is_denied_is_not_tried_again(store: S3Backend, proxy: Proxy) -> None:
    proxy.inject(*[Status(403, "AccessDenied")] * 5)
    with pytest.raises(StoreDeniedError) as error:
        store.delete("there")
    assert proxy.left == 4
    assert "s3:DeleteObject" in str(error.value)


def test_keys_that_may_only_add(proxy: Proxy, place: str) -> None:
    denied = [Status(403, "AccessDenied")] * 1000
    proxy.inject(*denied, into=lambda head: head.startswith(b"DELETE"))
    repository = Repository.init(open_s3(f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}"))
    ref = repository.commit(job="job", incarnation=0, nodes=[]).ref
    assert repository.list_snapshots() == [ref]
    assert proxy.left < 1000


def with_checksum(head: bytes) -> bool:
    return b"x-amz-checksum-crc32" in head.lower()


def test_a_server_that_refuses_checksums_gets_none(proxy: Proxy, place: str) -> None:
    proxy.inject(*[Status(400, "InvalidRequest")] * 1000, into=with_checksum)
    store = open_s3(f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}")
    store.put("a", DATA)
    assert store.put_if_absent("b", DATA)
    assert bytes(store.get_range("a")) == DATA


@pytest.mark.parametrize(("checksum", "sent"), [("auto", True), ("crc32", True), ("off", False)])
def test_checksums_are_sent_when_wanted(proxy: Proxy, place: str, checksum: str, sent: bool) -> None:
    seen: list[bool] = []
    proxy.inject(Fault(), into=lambda head: bool(seen.append(with_checksum(head))))
    store = open_s3(f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}&checksum={checksum}")
    assert store.put_if_absent("a", DATA)
    assert any(seen) == sent
