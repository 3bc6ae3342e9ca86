"""Whether the bucket is in the path or in the host name."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import pytest

from cw_snapshot.storage.backends.s3 import open_s3
from cw_snapshot.storage.errors import StoreError
from tests.support.s3.proxy import Proxy, Status, proxy_to
from tests.support.s3.servers import BUCKET, LOOPBACK, Server

NAME = "store.test"


@pytest.fixture
def proxy(moto: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    """Every host name leads to it."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest, **more: resolve(LOOPBACK, *rest, **more))
    monkeypatch.setenv("no_proxy", "*")
    with proxy_to(moto.port) as started:
        yield started


@pytest.fixture
def profile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return tmp_path / "config"


def choose(profile: Path, style: str | None) -> None:
    profile.write_text(f"[default]\ns3 =\n  addressing_style = {style}\n" if style else "")


def link(client: Any) -> str:
    """Return an object's URL as the client would ask for it. Nothing is sent."""
    return str(client.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": "a"})).partition("?")[0]


@pytest.mark.parametrize("endpoint", [None, f"https://{NAME}"])
@pytest.mark.parametrize("style", [None, "auto", "path", "virtual"])
def test_the_profile_decides_as_in_boto3(profile: Path, style: str | None, endpoint: str | None) -> None:
    choose(profile, style)
    ours = open_s3(f"s3://{BUCKET}" + f"?endpoint={endpoint}" * bool(endpoint)).client
    assert link(ours) == link(boto3.session.Session().client("s3", "us-east-1", endpoint_url=endpoint))


@pytest.mark.parametrize(
    ("style", "option", "wanted"),
    [("virtual", "true", f"https://{NAME}/{BUCKET}/a"), ("path", "false", f"https://{BUCKET}.{NAME}/a")],
)
def test_the_address_wins_over_the_profile(profile: Path, style: str, option: str, wanted: str) -> None:
    choose(profile, style)
    assert link(open_s3(f"s3://{BUCKET}?endpoint=https://{NAME}&path_style={option}").client) == wanted


def test_a_store_without_path_style(proxy: Proxy, profile: Path, place: str) -> None:
    host = f"{BUCKET}.{NAME}".encode()
    proxy.inject(*[Status(400, "PathStyleRequestNotAllowed")] * 100, into=lambda head: host not in head)
    url = f"s3://{BUCKET}/{place}?endpoint=http://{NAME}:{proxy.port}&patience=0"
    with pytest.raises(StoreError) as error:
        open_s3(url).head("a")
    assert "path_style=false" in error.value.fix

    choose(profile, "virtual")
    store = open_s3(url)
    for name in ("through-boto3", "signed-by-us"):
        store.put(name, b"data")
        assert (store.head(name), store.get_range(name, 1, 2)) == (4, b"at")
    assert len(list(store.list(""))) == 2


def test_an_error_names_a_profile_that_is_meant_for_another_store(proxy: Proxy, profile: Path) -> None:
    choose(profile, "virtual")
    proxy.inject(Status(404, "NoSuchBucket"))
    with pytest.raises(StoreError, match="path_style=true"):
        open_s3(f"s3://{BUCKET}?endpoint=http://{NAME}:{proxy.port}").get_range("a")
