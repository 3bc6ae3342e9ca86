"""The credentials of each cloud: where they come from, their renewal, and who does not get them."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.coordinator.node.jobs.secret_variables import of_other_clouds, withheld
from cw_snapshot.storage.backends.clouds.errors import CloudIdentityError, CloudKeysError
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoreKeysError, StoreNotPermittedError, UnsupportedUrlError
from tests.support.s3.clouds import ACCOUNT, ACCOUNT_KEY, AzureBlob, Cloud, address, serve
from tests.support.s3.servers import BUCKET, KEYS, Server

pytestmark = pytest.mark.usefixtures("cloud_keys")


def test_a_renewed_file_of_s3_keys_is_read_again(
    google_s3: Cloud, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def renew() -> None:
        google_s3.identity += "x"
        lines = [f"{name.lower()}={value}" for name, value in KEYS.items()]
        (tmp_path / "keys").write_text(
            "\n".join(["[default]", *lines, f"aws_session_token={google_s3.identity}"])
        )

    for name in KEYS:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    renew()
    backend = open_backend(address("google_s3", google_s3.endpoint))
    for data in (b"through boto3", b"sent directly"):
        renew()
        backend.put("a", data)
        renew()
        assert backend.head("a") == len(data)
        renew()
        assert backend.get_range("a") == data
    google_s3.identity = "not in the file"
    with pytest.raises(StoreKeysError, match="ExpiredToken"):
        backend.head("a")


def test_a_refused_signature_of_googles_only_costs_the_conditions(
    google_s3: Cloud, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(google_s3.RequestHandlerClass, "signature", lambda _: "another")
    assert not Repository.init(
        open_backend(address("google_s3", google_s3.endpoint))
    ).config.conditional_writes


def follow_identity(cloud: Cloud, url: str, file: Path) -> None:
    """The service for tokens fails, then the identity is renewed, and at last it is revoked."""
    cloud.token_failures = 2
    backend = open_backend(url)
    backend.put("a", b"x")
    assert cloud.token_failures == 0
    cloud.identity = "second"
    file.write_text("second")
    assert backend.get_range("a") == b"x"
    cloud.identity = "third"
    with pytest.raises(CloudIdentityError, match="invalid_grant"):
        backend.with_cancellation(lambda: True).head("a")


def test_googles_workload_identity(google: Cloud, tmp_path: Path) -> None:
    follow_identity(google, address("google", google.endpoint), tmp_path / "identity")


def test_azures_workload_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextmanager(serve)(AzureBlob, tmp_path / "ca.pem") as cloud:
        monkeypatch.delenv("AZURE_STORAGE_KEY")
        monkeypatch.setenv("AZURE_TOKEN_CREDENTIALS", "WorkloadIdentityCredential")
        monkeypatch.setenv("AZURE_AUTHORITY_HOST", cloud.endpoint)
        monkeypatch.setenv("AZURE_TENANT_ID", "tenant")
        monkeypatch.setenv("AZURE_CLIENT_ID", "client")
        monkeypatch.setenv("AZURE_FEDERATED_TOKEN_FILE", str(tmp_path / "identity"))
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        follow_identity(cloud, address("azure", cloud.endpoint), tmp_path / "identity")


def test_azure_needs_an_account_and_a_whole_key(azure: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UnsupportedUrlError, match="account=NAME"):
        open_backend(f"az://{BUCKET}?endpoint={azure.endpoint}")
    monkeypatch.setenv("AZURE_STORAGE_KEY", ACCOUNT_KEY[:-3])
    with pytest.raises(CloudKeysError, match="base64"):
        open_backend(address("azure", azure.endpoint))


@pytest.mark.slow
def test_azures_keys_and_signatures(azurite: Server, place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from azure.storage.blob import generate_container_sas

    url = address("azurite", azurite.endpoint, place)
    monkeypatch.setenv("AZURE_STORAGE_KEY", "d3Jvbmc=")
    with pytest.raises(StoreNotPermittedError):
        open_backend(url).head("a")
    monkeypatch.delenv("AZURE_STORAGE_KEY")
    expiry = datetime.now(UTC) + timedelta(hours=1)
    signature = generate_container_sas(ACCOUNT, BUCKET, ACCOUNT_KEY, permission="rwdl", expiry=expiry)
    monkeypatch.setenv("AZURE_STORAGE_SAS_TOKEN", signature)
    open_backend(url).put("a", b"x")
    monkeypatch.delenv("AZURE_STORAGE_SAS_TOKEN")
    for keys in (f"AccountName={ACCOUNT};AccountKey={ACCOUNT_KEY}", f"SharedAccessSignature={signature}"):
        monkeypatch.setenv(
            "AZURE_STORAGE_CONNECTION_STRING", f"BlobEndpoint={azurite.endpoint}/{ACCOUNT};{keys}"
        )
        assert open_backend(f"az://{BUCKET}/{place}").get_range("a") == b"x"


def test_a_job_keeps_the_credentials_of_other_clouds() -> None:
    names = ["GOOGLE_APPLICATION_CREDENTIALS", "AZURE_CLIENT_SECRET", "AZURE_STORAGE_KEY", "AZURE_OPENAI_KEY"]
    assert withheld(names, of_other_clouds("gs://bucket")) == names[:1]
    assert withheld(names, of_other_clouds("az://container")) == names[1:3]
    assert withheld(names, of_other_clouds("/mnt/snapshots")) == []


def test_reports_hide_the_credentials() -> None:
    secret = "HUSH" * 6
    variables = [
        f"AZURE_STORAGE_KEY={secret}",
        f"AZURE_STORAGE_SAS_TOKEN=sv=1&sig={secret}",
        f"AZURE_STORAGE_CONNECTION_STRING=AccountName=a;AccountKey={secret}",
        f"AZURE_STORAGE_CONNECTION_STRING=SharedAccessSignature=sv=1&sig={secret}",
        f"ANY=ya29.{secret}",
        f"ANY=GOOG1E{secret}",
    ]
    assert [text for text in variables if secret in Redactor().environment([text])[0]] == []


def test_azure_keeps_no_folder_of_a_job_without_snapshots(azure: Cloud) -> None:
    backend = open_backend(address("azure", azure.endpoint))
    for name in ("snapshots/job/1", "snapshots/job/2", "packs/ab/1"):
        backend.put(name, b"")
    backend.delete("snapshots/job/1")
    assert [stored.name for stored in backend.list("snapshots/")] == ["snapshots/job/2"]
    backend.delete("snapshots/job/2")
    backend.delete("packs/ab/1")
    assert azure.folders == {"x/packs/ab"}
