"""The backend for Google Cloud Storage and Azure Blob Storage. It retries as long as the S3 backend does.

Each object is stored with a single request, so nothing half-written can be seen or left behind.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace
from typing import TypeVar

from cw_snapshot.storage.backends.backend import (
    WHOLE_PACK,
    Backend,
    StoredObject,
    check_name,
    check_prefix,
    is_name,
)
from cw_snapshot.storage.backends.clouds.address import CloudAddress
from cw_snapshot.storage.backends.clouds.client import CloudClient
from cw_snapshot.storage.backends.clouds.errors import CloudKeysError, is_transient
from cw_snapshot.storage.backends.http_retries import retry_request
from cw_snapshot.storage.backends.layout import PROBES
from cw_snapshot.storage.errors import (
    ObjectMissingError,
    ObjectTooShortError,
    StoreError,
    StoreKeysError,
    StoreNotPermittedError,
)
from cw_snapshot.storage.pages import Bytes

T = TypeVar("T")


@dataclass(slots=True)
class _SharedClient:
    """What all copies of a `CloudBackend` share. It has no lock, which a fork could inherit while it is held:
    at worst, several threads create a client.
    """

    has_answered: bool
    client: CloudClient | None = None
    pid: int = 0
    """The process that created the client. A fork must not talk on its parent's connections."""


class CloudBackend(Backend):
    """Stores objects below a prefix of a bucket or container. :class:`Backend` states the contract."""

    def __init__(
        self, address: CloudAddress, connect: Callable[[CloudAddress], CloudClient], *, known_to_work: bool
    ) -> None:
        """Find the credentials and create a client, without sending the store a request.

        :param known_to_work: even the first failure is retried for all of `patience=`.
        """
        self._address = address
        self._connect = connect
        self._stopped: Callable[[], bool] = lambda: False
        self._shared = _SharedClient(has_answered=known_to_work)
        self._retry(self._client)

    @property
    def location(self) -> str:
        return self._address.location

    @property
    def read_size(self) -> int:
        return WHOLE_PACK

    def with_cancellation(self, stopped: Callable[[], bool]) -> CloudBackend:
        view = copy(self)
        view._stopped = stopped
        return view

    def put(self, name: str, data: Bytes) -> None:
        key = self._key(name)
        self._request(f"put {name}", lambda client: client.upload(key, data, replace=True))

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        key = self._key(name)
        tries = 0

        def create(client: CloudClient) -> bool:
            nonlocal tries
            tries += 1
            if client.upload(key, data, replace=False):
                return True
            # An earlier try may have succeeded unnoticed.
            return tries > 1 and client.download(key, 0, None) == data

        return self._request(f"put {name}", create)

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        key = self._key(name)
        data = None
        if length != 0:
            data = self._request(f"get {name}", lambda client: client.download(key, offset, length))
        if data is None:
            # Nothing was downloaded. The size tells a missing object from a range that is empty or beyond the
            # end.
            size = self.head(name)
            created_since = length != 0 and offset < (size or 0)
            if size is None or created_since:
                raise ObjectMissingError(name=name, store=self.location)
            data = b"" if offset <= size else None
        if data is None or length not in (None, len(data)):
            raise ObjectTooShortError(name=name, store=self.location, end=offset + (length or 0))
        return data

    def list(self, prefix: str) -> Iterator[StoredObject]:
        check_prefix(prefix)
        key_prefix = self._address.prefix + prefix
        token: str | None = None
        while True:
            page, token = self._request(f"list {key_prefix}", lambda client: client.page(key_prefix, token))  # noqa: B023  # called at once
            for stored in page:
                name = stored.name.removeprefix(self._address.prefix)
                if is_name(name):  # a console's folders are objects whose names end with /
                    yield replace(stored, name=name)
            if not token:
                return

    def head(self, name: str) -> int | None:
        key = self._key(name)
        return self._request(f"head {name}", lambda client: client.size(key))

    def delete(self, name: str) -> None:
        key = self._key(name)
        self._request(f"delete {name}", lambda client: client.delete(key))

    def keeps_deleted(self) -> bool:
        try:
            return self._client().keeps_deleted()
        except StoreError:  # the roles for objects may not read these settings
            return False

    def check_writable(self) -> None:
        name = f"{PROBES}{secrets.token_hex(8)}"
        self.put(name, b"probe")
        with suppress(StoreNotPermittedError):  # append-only credentials
            self.delete(name)

    def _key(self, name: str) -> str:
        check_name(name)
        return self._address.prefix + name

    def _client(self) -> CloudClient:
        shared = self._shared
        client = shared.client if shared.pid == os.getpid() else None
        if client is None:
            client = self._connect(self._address)
            shared.client = client
            shared.pid = os.getpid()
        return client

    def _request(self, description: str, send: Callable[[CloudClient], T]) -> T:
        """Call `send` with the client, with retries. An error gets `description` as its first evidence."""

        def try_once() -> T:
            client = self._client()
            try:
                return send(client)
            except StoreKeysError:
                if self._shared.client is client:
                    self._shared.client = None  # the next client looks for credentials again
                raise

        try:
            try:
                answer = self._retry(try_once)
            except CloudKeysError:  # a token was revoked, or a file of keys was renewed
                answer = self._retry(try_once)
        except StoreError as error:
            error.evidence.insert(0, description)
            raise
        self._shared.has_answered = True
        return answer

    def _retry(self, try_once: Callable[[], T]) -> T:
        return retry_request(
            try_once,
            self._address.patience,
            is_transient=is_transient,
            has_answered=lambda: self._shared.has_answered,
            stopped=self._stopped,
        )
