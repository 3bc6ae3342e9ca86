"""Buckets whose policy demands server-side encryption."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from cw_snapshot.storage.backends.s3 import open_s3
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoreDeniedError, StoreError
from tests.support.s3.proxy import Proxy, Status, proxy_to
from tests.support.s3.servers import BUCKET, Server
from tests.support.storage.doubles import SMALL_CHUNKS, random_pages, sound, take

KEY = "arn:aws:kms:us-east-1:111122223333:key/1234abcd-12ab-34cd-56ef-1234567890ab"
HEADER = b"\r\nx-amz-server-side-encryption"


@pytest.fixture
def proxy(moto: Server) -> Iterator[Proxy]:
    with proxy_to(moto.port) as started:
        yield started


@pytest.fixture
def url(proxy: Proxy, place: str) -> str:
    return f"s3://{BUCKET}/{place}?endpoint={proxy.endpoint}&patience=0"


def demand(proxy: Proxy, value: str) -> None:
    """Deny uploads that lack a header with this value. Like AWS, refuse such headers in other requests."""
    line = f": {value}\r\n".encode()
    proxy.inject(
        *[Status(403, "AccessDenied")] * 100,
        into=lambda head: line not in head if head.startswith(b"PUT") else HEADER in head.lower(),
    )


@pytest.mark.parametrize(("kind", "key"), [("AES256", None), ("aws:kms", KEY)])
def test_every_upload_asks_for_it(proxy: Proxy, url: str, place: str, kind: str, key: str | None) -> None:
    demand(proxy, key or kind)
    store = open_s3(f"{url}&sse={kind}" + f"&sse_kms_key_id={key}" * bool(key))
    made = Repository.init(store, chunker=SMALL_CHUNKS)
    take(made, {"mem": [(0, random_pages(10))]})
    assert sound(made)
    store.put("a", b"data")
    assert store.put_if_absent("b", b"data")
    assert proxy.left == 100
    for stored in store.list(""):
        found = store.client.head_object(Bucket=BUCKET, Key=f"{place}/{stored.name}")
        assert (found["ServerSideEncryption"], found.get("SSEKMSKeyId")) == (kind, key)


@pytest.mark.parametrize(("options", "told"), [("", "give `sse=AES256`"), ("&sse=aws:kms", "kms:Decrypt")])
def test_a_denied_upload_names_the_option(proxy: Proxy, url: str, options: str, told: str) -> None:
    demand(proxy, KEY)
    with pytest.raises(StoreDeniedError) as error:
        Repository.init(open_s3(url + options))
    assert told in error.value.fix and "s3:PutObject" in error.value.fix


def test_a_store_that_does_not_offer_it_gets_nothing_unencrypted(proxy: Proxy, url: str) -> None:
    proxy.inject(*[Status(501, "NotImplemented")] * 100, into=lambda head: HEADER in head.lower())
    with pytest.raises(StoreError, match="remove `sse=AES256`"):
        Repository.init(open_s3(f"{url}&sse=AES256"))
    assert list(open_s3(url).list("")) == []
