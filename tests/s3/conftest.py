"""Fixtures of the tests against S3 servers."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator

import pytest

from tests.support.s3 import servers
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


@pytest.fixture
def place() -> str:
    """A place of its own for each test, in a server that they share."""
    return f"t/{secrets.token_hex(6)}"
