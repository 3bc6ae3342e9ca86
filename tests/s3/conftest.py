"""Fixtures of the tests against object stores."""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.s3 import clouds, servers
from tests.support.s3.servers import KEYS, Server


@pytest.fixture(autouse=True)
def keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of the servers, and nothing else of what the machine may have set."""
    for name in (
        "AWS_PROFILE",
        "AWS_ENDPOINT_URL",
        "AWS_ENDPOINT_URL_S3",
        "AWS_REGION",
        "AWS_DEFAULT_REGION",
    ):
        monkeypatch.delenv(name, raising=False)
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


def _server(make: Callable[..., Server], factory: pytest.TempPathFactory) -> Iterator[Server]:
    with servers.running(make(factory.mktemp(make.__name__))) as server:
        yield server


@pytest.fixture(scope="session")
def seaweedfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    yield from _server(servers.seaweedfs, tmp_path_factory)


@pytest.fixture(scope="session")
def rclone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    yield from _server(servers.rclone, tmp_path_factory)


@pytest.fixture(scope="session")
def moto(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    yield from _server(servers.moto, tmp_path_factory)


@pytest.fixture(scope="session")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    yield from _server(servers.minio, tmp_path_factory)


@pytest.fixture(scope="session")
def google_emulator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    yield from _server(servers.google_emulator, tmp_path_factory)


@pytest.fixture(scope="session")
def azurite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    from azure.storage.blob import BlobServiceClient

    emulator = servers.azurite(tmp_path_factory.mktemp("azurite"), clouds.ACCOUNT, clouds.ACCOUNT_KEY)
    with servers.running(emulator) as server:
        key = {"account_name": clouds.ACCOUNT, "account_key": clouds.ACCOUNT_KEY}
        service = BlobServiceClient(f"{server.endpoint}/{clouds.ACCOUNT}", key, api_version="2023-11-03")
        service.create_container(servers.BUCKET)
        yield server


@pytest.fixture
def google() -> Iterator[clouds.Cloud]:
    yield from clouds.serve(clouds.GoogleJson)


@pytest.fixture
def google_s3() -> Iterator[clouds.Cloud]:
    yield from clouds.serve(clouds.GoogleS3)


@pytest.fixture
def azure() -> Iterator[clouds.Cloud]:
    yield from clouds.serve(clouds.AzureBlob)


@pytest.fixture
def cloud_keys(google: clouds.Cloud, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Set and return credentials for each cloud, so that no client asks a metadata address. Google's are a
    federated workload identity, whose tokens come from the stand-in.
    """
    (tmp_path / "identity").write_text(google.identity)
    federation = {
        "type": "external_account",
        "audience": "tests",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": f"{google.endpoint}/token",
        "credential_source": {"file": str(tmp_path / "identity")},
    }
    (tmp_path / "google.json").write_text(json.dumps(federation))
    variables = KEYS | {
        "AWS_EC2_METADATA_DISABLED": "true",
        "GOOGLE_APPLICATION_CREDENTIALS": str(tmp_path / "google.json"),
        "GOOGLE_CLOUD_PROJECT": "tests",
        "AZURE_STORAGE_KEY": clouds.ACCOUNT_KEY,
        # These two hold even if a defect loses the credentials.
        "NO_GCE_CHECK": "true",
        "AZURE_TOKEN_CREDENTIALS": "EnvironmentCredential",
    }
    for name in list(os.environ):
        if name.startswith(("AZURE_", "GOOGLE_")):
            monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return variables


@pytest.fixture
def url(store: str, request: pytest.FixtureRequest, place: str, tmp_path: Path) -> str:
    """An empty place in a directory, or in the server whose fixture the parameter `store` names."""
    server = None if store == "directory" else request.getfixturevalue(store)
    request.getfixturevalue("cloud_keys")
    return clouds.address(store, server.endpoint, place) if server else str(tmp_path / "store")


@pytest.fixture
def place() -> str:
    """A place of its own for each test, in a server that they share."""
    return f"t/{secrets.token_hex(6)}"
