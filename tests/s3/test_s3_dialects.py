"""What other servers answer and demand, and what environments set."""

from __future__ import annotations

import json
import os
import secrets
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

import pytest
from botocore.exceptions import SSLError

from cw_snapshot.storage.backends import s3_clients
from cw_snapshot.storage.backends.s3 import S3Backend, open_s3
from cw_snapshot.storage.backends.s3_errors import (
    BucketElsewhereError,
    KmsKeyError,
    PathStyleRefusedError,
    translate_error,
)
from cw_snapshot.storage.backends.s3_upload import ChecksumUnavailableError, checksum_arguments
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    StoreCertificateError,
    StoreDeniedError,
    StoreError,
    StoreFullError,
    StoreKeysError,
    StoreUnreachableError,
)
from tests.support.cli.fixtures import Run, repository, run, state  # noqa: F401  # fixtures
from tests.support.s3.memory_store import server_context
from tests.support.s3.proxy import Fault, Proxy, Status, proxy_to
from tests.support.s3.servers import BUCKET, KEYS, Server
from tests.support.storage.doubles import SMALL_CHUNKS, random_pages, sound, take

VERBS: dict[str, Callable[[S3Backend], object]] = {
    "put": lambda store: store.put("a", b"data"),
    "put_if_absent": lambda store: store.put_if_absent("b", b"data"),
    "get": lambda store: store.get_range("a"),
    "get_range": lambda store: store.get_range("a", 1, 2),
    "head": lambda store: store.head("a"),
    "list": lambda store: list(store.list("")),
    "delete": lambda store: store.delete("a"),
}
ANSWERS = [
    (400, "XMinioAdminBucketQuotaExceeded", StoreFullError),
    (507, "XMinioStorageFull", StoreFullError),
    (403, "QuotaExceeded", StoreFullError),
    (507, "SomebodysOwnCode", StoreFullError),
    (400, "ExpiredToken", StoreKeysError),
    (403, "InvalidAccessKeyId", StoreKeysError),
    (403, "AccessDenied", StoreDeniedError),
    (403, "UserSuspended", StoreDeniedError),
    (301, "PermanentRedirect", BucketElsewhereError),
    (400, "PathStyleRequestNotAllowed", PathStyleRefusedError),
    (403, "SecondLevelDomainForbidden", PathStyleRefusedError),
    (400, "KMS.NotFoundException", KmsKeyError),
    (400, "InvalidRequest", StoreError),
    (501, "NotImplemented", StoreError),
    (429, "SomebodysOwnCode", StoreUnreachableError),
    (503, "SlowDown", StoreUnreachableError),
]


@pytest.fixture
def proxy(moto: Server) -> Iterator[Proxy]:
    with proxy_to(moto.port) as proxy:
        yield proxy


@pytest.fixture
def url(proxy: Proxy, place: str) -> str:
    return f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}&patience=0"


def use(url: str) -> None:
    made = Repository.init(open_s3(url), chunker=SMALL_CHUNKS)
    take(made, {"mem": [(0, random_pages(10))]})
    assert sound(made)


@pytest.mark.slow
def test_every_verb_and_every_error(proxy: Proxy, url: str) -> None:
    store = open_s3(url)
    store.check_writable()
    for status, code, kind in ANSWERS:
        for name, verb in VERBS.items():
            proxy.inject(*[Status(status, code)] * 5)
            with pytest.raises(StoreError) as error:
                verb(store)
            assert type(error.value) is kind, (name, code)


@pytest.mark.parametrize("client", ["auto", "obstore"])
def test_the_address_wins_over_the_environment(
    moto: Server, proxy: Proxy, place: str, client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"):
        monkeypatch.setenv(name, proxy.endpoint)
    use(moto.url(place, client=client))
    assert proxy.requests == []


@pytest.mark.slow
def test_a_bucket_in_another_region(proxy: Proxy, url: str) -> None:
    moved = Status(301, "PermanentRedirect", region="eu-west-3")
    proxy.inject(*[moved] * 100, into=lambda head: b"/eu-west-3/s3/" not in head)
    use(url)
    assert 95 < proxy.left < 100, "the region is remembered"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "code"), [(b"x-amz-checksum-", "InvalidRequest"), (b"content-md5", "MissingContentMD5")]
)
def test_a_default_retention_demands_a_checksum(proxy: Proxy, url: str, header: bytes, code: str) -> None:
    proxy.inject(
        *[Status(400, code)] * 100, into=lambda head: head[:3] == b"PUT" and header not in head.lower()
    )
    with pytest.raises(StoreError, match="remove `checksum=off`"):
        use(f"{url}&checksum=off")
    assert list(open_s3(url).list("")) == []
    use(url)


def test_checksums_have_their_published_check_values() -> None:
    assert checksum_arguments("crc32", b"123456789")["ChecksumCRC32"] == "y/Q5Jg=="
    assert checksum_arguments("crc64nvme", b"123456789")["ChecksumCRC64NVME"] == "rosUhgp5mIg="


def test_crc64_without_its_package(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "awscrt.checksums", None)
    store = open_s3(f"{url}&checksum=crc64nvme")
    with pytest.raises(ChecksumUnavailableError):
        store.check_writable()
    assert list(store.list("")) == [], "reading does not need it"


def test_keys_are_renewed_before_they_expire(
    proxy: Proxy, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def issue(key: str, minutes: int) -> None:
        end = (datetime.now(UTC) + timedelta(minutes=minutes)).isoformat()
        keys = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": "secret", "Expiration": end}
        (tmp_path / "keys").write_text(json.dumps(keys))

    for name in KEYS:
        monkeypatch.delenv(name)
    (tmp_path / "config").write_text(f"[default]\ncredential_process = cat {tmp_path / 'keys'}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
    issue("first", 9)
    store = open_s3(url)
    store.put("a", b"data")
    issue("second", 9)
    proxy.inject(Fault(), into=lambda head: b"Credential=second/" not in head)
    for verb in VERBS.values():
        verb(store)
    assert proxy.left == 1
    issue("stale", -1)
    with pytest.raises(StoreKeysError, match="expired"):
        store.put("a", b"data")


@pytest.mark.slow
@pytest.mark.parametrize("locked", [False, True])
def test_prune_calls_freed_only_what_is(moto: Server, run: Run, locked: bool) -> None:  # noqa: F811
    bucket = f"b{secrets.token_hex(4)}"
    url = f"s3://{bucket}/x?endpoint={moto.endpoint}"
    store = open_s3(url)
    store.client.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=locked)
    made = Repository.init(store, chunker=SMALL_CHUNKS)
    made.delete_snapshot(take(made, {"mem": [(0, random_pages(10))]}).ref)
    size = sum(made.list_packs().values())
    prune = ["repo", "prune", "--alone", "--free-after", "0", "--repo", url]
    assert ("not freed" in run(*prune, "--dry-run").out) == locked
    done = run(*prune, "--json")
    assert (done.json["freed_bytes"], done.json["versioned_bytes"]) == ((0, size) if locked else (size, 0))
    assert ("lifecycle rule" in done.err) == locked


class SlowStore(BaseHTTPRequestHandler):
    """Keeps the last object, and takes 8 MiB a second at most."""

    protocol_version = "HTTP/1.1"
    kept: ClassVar[bytearray] = bytearray()

    def do_PUT(self) -> None:
        body, size = bytearray(), int(self.headers["Content-Length"])
        while part := self.rfile.read(min(1 << 20, size - len(body))):
            body.extend(part)
            time.sleep(len(part) / (8 << 20))
        if len(body) == size:  # a try that the client has given up may end after the next
            self.kept[:] = body
        self.answer(b"")

    def do_GET(self) -> None:
        self.answer(bytes(self.kept))

    def do_DELETE(self) -> None:
        self.answer(b"")

    def answer(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def slow_https(certificate: Path) -> Iterator[str]:
    context = server_context(certificate)
    with ThreadingHTTPServer(("127.0.0.1", 0), SlowStore) as server:
        server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 18)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield f"s3://{BUCKET}/x?endpoint=https://127.0.0.1:{server.server_port}&patience=60"
        finally:
            server.shutdown()


@pytest.mark.slow
def test_an_upload_may_last_longer_than_any_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("IDLE_TIMEOUT", "CONNECT_TIMEOUT"):
        monkeypatch.setattr(s3_clients, name, timedelta(seconds=2))
    data = secrets.token_bytes(20 << 20)
    with slow_https(tmp_path / "ca.pem") as url:
        open_s3(f"{url}&ca={tmp_path / 'ca.pem'}").put("a", memoryview(data))
    assert SlowStore.kept == data


@pytest.mark.slow
def test_certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with slow_https(tmp_path / "ca.pem") as url:
        with pytest.raises(StoreCertificateError):
            open_s3(url).check_writable()
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        open_s3(url).check_writable()


def test_a_broken_tls_connection_is_tried_again() -> None:
    broken = SSLError(endpoint_url="store", error=ssl.SSLEOFError(8, "EOF occurred in violation of protocol"))
    assert isinstance(
        translate_error(broken, store="store", bucket=BUCKET, asked="put a"), StoreUnreachableError
    )
