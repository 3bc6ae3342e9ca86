"""`gs://` and `az://` when requests fail, or the address is wrong."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.diagnostics.store_contract import contract_findings
from cw_snapshot.snapshot.findings import Severity
from cw_snapshot.storage.backends import http_retries
from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.clouds.errors import CloudCertificateError, CloudDeniedError
from cw_snapshot.storage.backends.urls import CloudPackagesMissingError, backend_modules, open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import BucketNotFoundError, StoreUnreachableError, UnsupportedUrlError
from tests.support.s3.clouds import AzureBlob, Cloud, GoogleJson, address, serve
from tests.support.s3.proxy import Close, Cut, Fault, Proxy, Status, Swallow, proxy_to
from tests.support.s3.servers import BUCKET

pytestmark = [pytest.mark.parametrize("store", ["google", "azure"]), pytest.mark.usefixtures("cloud_keys")]


@pytest.fixture
def cloud(store: str, request: pytest.FixtureRequest) -> Cloud:
    return request.getfixturevalue(store)


@pytest.fixture
def proxy(cloud: Cloud) -> Iterator[Proxy]:
    with proxy_to(cloud.port) as proxy:
        yield proxy


@pytest.fixture
def backend(store: str, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> Backend:
    monkeypatch.setattr(http_retries, "_LONGEST_WAIT", 0.001)
    backend = open_backend(address(store, proxy.endpoint) + "&patience=20")
    backend.put("a", b"0123456789")
    return backend


def test_no_passing_fault_changes_an_answer(backend: Backend, proxy: Proxy) -> None:
    faults: list[Fault] = [Close(), Swallow(), *(Status(status, "Busy") for status in (408, 429, 500, 503))]
    faults += [Cut(after) for after in (5, 17, 60, 110, 117, 130, 150, 190)]
    calls = [
        (lambda: backend.get_range("a"), b"0123456789"),
        (lambda: backend.get_range("a", 2, 3), b"234"),
        (lambda: backend.head("a"), 10),
        (lambda: [stored.name for stored in backend.list("")], ["a"]),
        (lambda: backend.put_if_absent("b", b"new"), True),
        (lambda: backend.delete("b"), None),
    ]
    for fault in faults:
        for call, expected in calls:
            proxy.inject(fault)
            assert call() == expected, vars(fault)
            assert proxy.left == 0


def test_an_upload_that_is_damaged_on_its_way_is_sent_again(backend: Backend, monkeypatch) -> None:
    flips = [b"y", b"y"]

    def damaging(answer):
        def damage(self, path):
            if flips and b"x" * 100 in self.body:
                self.body = self.body.replace(b"x" * 100, b"x" * 99 + flips.pop())
            return answer(self, path)

        return damage

    for dialect in (GoogleJson, AzureBlob):
        monkeypatch.setattr(dialect, "answer", damaging(dialect.answer))
    backend.put("b", b"x" * 100)
    assert (backend.get_range("b"), flips) == (b"x" * 100, [])


def test_a_proxys_own_page_is_no_empty_listing(backend: Backend, proxy: Proxy) -> None:
    proxy.inject(Status(200, "Welcome"))
    assert [stored.name for stored in backend.list("")] == ["a"]


def test_a_lost_answer_does_not_make_the_loser_win(backend: Backend, proxy: Proxy) -> None:
    proxy.inject(Swallow())
    assert not backend.put_if_absent("a", b"other")


def test_who_gets_patience(
    store: str, backend: Backend, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_retries, "_FIRST_CONTACT_TIMEOUT", timedelta(0))
    url = address(store, proxy.endpoint)
    for patient in (backend, open_backend(url, known_to_work=True)):
        proxy.inject(*[Status(503, "Busy")] * 10)
        assert patient.head("a") == 10
    exhausted = open_backend(f"{url}&patience=0", known_to_work=True)
    for impatient in (open_backend(url), exhausted, backend.with_cancellation(lambda: True)):
        proxy.inject(Status(503, "Busy"))
        with pytest.raises(StoreUnreachableError):
            impatient.head("a")


def test_a_refusal_is_neither_retried_nor_taken_for_absence(backend: Backend, proxy: Proxy) -> None:
    for call in (backend.head, backend.get_range, backend.delete):
        proxy.inject(Status(403, "AuthorizationPermissionMismatch"))
        with pytest.raises(CloudDeniedError):
            call("a")


def test_a_missing_bucket(url: str) -> None:
    with pytest.raises(BucketNotFoundError):
        Repository.open(url.replace(BUCKET, "other"))
    with pytest.raises(BucketNotFoundError):
        Repository.init(open_backend(url.replace(BUCKET, "other")))


def test_certificates(store: str, cloud: Cloud, tmp_path: Path) -> None:
    with contextmanager(serve)(cloud.RequestHandlerClass, tmp_path / "ca.pem") as secure:
        url = address(store, secure.endpoint)
        with pytest.raises(CloudCertificateError):
            open_backend(url).put("a", b"x")
        open_backend(f"{url}&ca={tmp_path}/ca.pem").put("a", b"x")


def test_a_fork_has_its_own_connections(url: str, cloud: Cloud) -> None:
    backend = open_backend(url)
    backend.put("a", b"x")
    parents = cloud.client_ports[-1]
    child = os.fork()
    if child == 0:
        try:
            backend.put("a", b"child")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert cloud.client_ports[-1] != parents
    assert backend.get_range("a") == b"child"
    assert cloud.client_ports[-1] == parents


def test_doctor_warns_of_soft_delete(url: str, cloud: Cloud) -> None:
    assert [finding.severity for finding in contract_findings(open_backend(url))] == [Severity.OK]
    cloud.soft_delete = True
    (finding,) = contract_findings(open_backend(url))
    assert "soft delete" in finding.fix
    assert cloud.objects == {}


def test_missing_packages(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, backend_modules(url)[0], raising=False)
    for name in ("google.auth", "azure.identity"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(CloudPackagesMissingError) as error:
        open_backend(url)
    assert ("`gcs`" if url.startswith("gs") else "`azure`") in error.value.fix


def test_keys_in_an_address_are_refused_and_not_shown(url: str) -> None:
    for wrong in (url.replace("://", "://me:hush@", 1), f"{url}&sig=hush", f"{url}?sig=hush"):
        with pytest.raises(UnsupportedUrlError) as error:
            open_backend(wrong)
        assert "hush" not in error.value.message
