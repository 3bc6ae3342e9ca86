"""TLS files: which are refused, whose they are, and replacing them while they are in use."""

from __future__ import annotations

import codecs
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from cw_snapshot._certificates import CertificateAuthority
from cw_snapshot.coordinator.protocol import tls
from cw_snapshot.coordinator.protocol.tls import CertificateError, TlsIdentity
from tests.support.coordinator.tls import PAST, written


@pytest.fixture
def authority() -> CertificateAuthority:
    return CertificateAuthority.create("test")


def test_files_that_are_refused(tmp_path: Path, authority: CertificateAuthority) -> None:
    good = written(tmp_path, authority.node("n1"), authority)
    good.check()
    authority.coordinator().write(tmp_path / "other.pem", tmp_path / "other.key")
    for files, blamed in (
        ((good.key, good.certificate, good.key), "node.key can't be used: it is not a certificate"),
        (
            (good.authority, good.certificate, good.certificate),
            "node.pem can't be used: it is not an unencrypted",
        ),
        ((good.authority, good.certificate, tmp_path / "other.key"), "it is not the key of"),
    ):
        with pytest.raises(CertificateError, match=blamed):
            TlsIdentity(*files).check()
    with pytest.raises(CertificateError, match=r"node\.pem .* and not now"):
        written(tmp_path, authority.node("n1", valid=PAST), authority).check()


def test_only_the_authority_that_signed_must_be_valid(
    tmp_path: Path, authority: CertificateAuthority
) -> None:
    expired = CertificateAuthority.create("old", PAST)
    assert written(tmp_path, authority.node("n1"), expired, authority).check().signer == authority.certificate
    with pytest.raises(CertificateError, match=r"ca\.pem .* and not now"):
        written(tmp_path, expired.node("n1"), authority, expired).check()


def test_files_from_another_editor(tmp_path: Path, authority: CertificateAuthority) -> None:
    identity = written(tmp_path, authority.node("n1"), authority)
    for path in (identity.authority, identity.certificate, identity.key):
        path.write_bytes(codecs.BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n"))
    assert all(one.startswith(b"-----BEGIN") for one in identity.check().content)


@pytest.mark.parametrize(
    ("names", "given", "taken"),
    [
        (["n1"], "n1", "n1"),
        (["n1"], "N1", "N1"),
        (["n1"], "n1.example.com", "n1"),
        (["n1.example.com"], "n1", "n1.example.com"),
        (["n1", "n1.example.com"], "n1.example.com", "n1.example.com"),
        (["*.example.com"], "n1.example.com", "n1.example.com"),
        (["n1", "10.0.0.1"], "10.0.0.1", "10.0.0.1"),
        (["n1"], "n2", None),
        (["n1"], "n11", None),
        (["n1.example.com"], "n1.example.org", None),
        (["*.example.com"], "n1", None),
        (["n1", "10.0.0.1"], "10", None),
    ],
)
def test_whose_certificate_it_is(
    tmp_path: Path, authority: CertificateAuthority, names: list[str], given: str, taken: str | None
) -> None:
    identity = written(tmp_path, authority.node(*names), authority)
    if taken:
        assert identity.for_node(given).node == taken
    else:
        with pytest.raises(CertificateError, match=f"but this node's name .* is {given}"):
            identity.for_node(given)


def test_a_certificate_that_has_only_a_common_name(tmp_path: Path) -> None:
    line = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=n1 -keyout key -out pem"
    subprocess.run(["openssl", *line.split()], cwd=tmp_path, check=True, capture_output=True)
    assert TlsIdentity(tmp_path / "pem", tmp_path / "pem", tmp_path / "key").for_node("n1").node == "n1"


def test_bad_files_leave_the_good_ones_in_use(
    tmp_path: Path, authority: CertificateAuthority, caplog: pytest.LogCaptureFixture
) -> None:
    pair, new = authority.node("n1"), CertificateAuthority.create("new")
    identity = written(tmp_path, pair, authority).for_node("n1")
    first = identity.client()
    both = authority.certificate_pem + new.certificate_pem
    for path, content in (
        (identity.authority, both[:-100]),
        (identity.authority, new.certificate_pem),
        (identity.certificate, b""),
        (identity.certificate, authority.node("n2", key=pair.key).certificate_pem),
        (identity.certificate, authority.node("n1", key=pair.key, valid=PAST).certificate_pem),
        (identity.key, authority.node("n1").key_pem),
    ):
        written(tmp_path, pair, authority)
        path.write_bytes(content)
        assert identity.client() is first, content
    identity.key.unlink()
    assert identity.client() is first and "stay in use" in caplog.text
    written(tmp_path, new.node("n1"), new)
    assert identity.client() is identity.client() is not first


def test_old_files_are_read_only_when_they_change(tmp_path: Path, authority, monkeypatch) -> None:
    monkeypatch.setattr(tls, "_COARSEST_TICK_SECONDS", -1)
    pair = authority.node("n1")
    identity = written(tmp_path, pair, authority)
    first = identity.current()
    monkeypatch.setattr(tls, "read_pem", Mock(wraps=tls.read_pem))
    assert identity.current() is first
    changed = identity.certificate.stat().st_ctime_ns
    while identity.certificate.stat().st_ctime_ns == changed:
        identity.certificate.write_bytes(authority.node("n1", key=pair.key).certificate_pem)
    assert identity.current() is not first
    tls.read_pem.assert_called_once_with(identity.certificate)


def test_what_is_kept_expires_too(
    tmp_path: Path, authority: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Later:
        @staticmethod
        def now(zone: object) -> datetime:
            return datetime.now(UTC) + timedelta(days=2)

    identity = written(tmp_path, authority.node("n1", valid=timedelta(days=1)), authority)
    identity.client()
    monkeypatch.setattr(tls, "datetime", Later)
    with pytest.raises(CertificateError, match="and not now"):
        identity.client()
