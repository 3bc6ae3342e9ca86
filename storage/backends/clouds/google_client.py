"""Requests to the JSON API of Google Cloud Storage, with the credentials that google-auth finds.

google-cloud-storage is not used: it starts threads that ask for the bucket's settings, copies each pack and
sends it in two requests, and would tie a training's version of protobuf.
"""

from __future__ import annotations

import json
import secrets
import threading
from base64 import b64encode
from collections.abc import Collection, Iterator
from datetime import datetime
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

import google.auth
import google_crc32c
import requests
from google.auth.exceptions import GoogleAuthError
from google.auth.transport.requests import Request

from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.backends.clouds.address import CloudAddress
from cw_snapshot.storage.backends.clouds.client import (
    CONNECT_SECONDS,
    IDLE_SECONDS,
    CloudClient,
    announces_end,
    new_connections,
)
from cw_snapshot.storage.backends.clouds.errors import (
    CloudIdentityError,
    kind_of_broken_request,
    kind_of_status,
    summary,
)
from cw_snapshot.storage.errors import BucketNotFoundError, StoreError, StoreUnreachableError
from cw_snapshot.storage.pages import Bytes

_ENDPOINT = "https://storage.googleapis.com"
_SCOPE = "https://www.googleapis.com/auth/devstorage.read_write"
_PIECE = 2 << 20
"""The bytes that are copied for the checksum, or sent under one timeout, at a time."""


class _MultipartBody:
    """An object's name, checksum and data as the body of one request, without a copy of the data."""

    def __init__(self, key: str, data: Bytes) -> None:
        view = memoryview(data).cast("B")
        pieces = [view[offset : offset + _PIECE] for offset in range(0, len(view), _PIECE)]
        checksum = 0
        for piece in pieces:
            checksum = google_crc32c.extend(checksum, bytes(piece))
        metadata = json.dumps({"name": key, "crc32c": b64encode(checksum.to_bytes(4, "big")).decode()})
        boundary = secrets.token_hex(16)
        self.content_type = f"multipart/related; boundary={boundary}"
        head = (
            f"--{boundary}\r\nContent-Type: application/json; charset=UTF-8\r\n\r\n{metadata}\r\n"
            f"--{boundary}\r\nContent-Type: application/octet-stream\r\n\r\n"
        )
        self._parts: list[Bytes] = [head.encode(), *pieces, f"\r\n--{boundary}--".encode()]

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    def __iter__(self) -> Iterator[Bytes]:
        return iter(self._parts)


class GoogleClient:
    """A `CloudClient` for a bucket of Google's."""

    def __init__(self, address: CloudAddress) -> None:
        self._address = address
        self._bucket_path = f"/storage/v1/b/{address.bucket}"
        self._has_seen_bucket = False
        self._connections = new_connections()
        self._credentials: Any = None
        self._refreshing = threading.Lock()

    def upload(self, key: str, data: Bytes, *, replace: bool) -> bool:
        # Generation 0 matches only if the object does not exist.
        query = {"uploadType": "multipart", "ifGenerationMatch": None if replace else "0"}
        body = _MultipartBody(key, data)
        headers = {"Content-Type": body.content_type}
        expected = () if replace else (HTTPStatus.PRECONDITION_FAILED,)  # the object exists
        status, _ = self._send("POST", f"/upload{self._bucket_path}/o", query, expected, headers, body)
        return status != HTTPStatus.PRECONDITION_FAILED

    def download(self, key: str, offset: int, length: int | None) -> bytes | None:
        headers = {"Accept-Encoding": "identity"}
        if offset or length is not None:
            last_byte = "" if length is None else offset + length - 1
            headers["Range"] = f"bytes={offset}-{last_byte}"
        path = f"/download{self._path(key)}"
        expected = (HTTPStatus.NOT_FOUND, HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE)
        status, data = self._send("GET", path, {"alt": "media"}, expected, headers)
        if status == HTTPStatus.OK:  # the whole object, even if we asked for less
            return data[offset:][:length] if offset <= len(data) else None
        return data if status == HTTPStatus.PARTIAL_CONTENT and data else None

    def size(self, key: str) -> int | None:
        status, body = self._send(
            "GET", self._path(key), {"fields": "kind,size"}, expected=(HTTPStatus.NOT_FOUND,)
        )
        if status != HTTPStatus.NOT_FOUND:
            return int(self._document(body)["size"])
        # A missing bucket gives the same status. A listing then raises `BucketNotFoundError`.
        if not self._has_seen_bucket:
            self.page(f"{key}/", token=None)
        return None

    def page(self, prefix: str, token: str | None) -> tuple[list[StoredObject], str | None]:
        fields = "kind,nextPageToken,items(name,size,timeCreated)"
        _, body = self._send(
            "GET", f"{self._bucket_path}/o", {"prefix": prefix, "pageToken": token, "fields": fields}
        )
        page = self._document(body)
        objects = [
            StoredObject(entry["name"], int(entry["size"]), _seconds(entry["timeCreated"]))
            for entry in page.get("items", ())
        ]
        return objects, page.get("nextPageToken")

    def delete(self, key: str) -> None:
        self._send("DELETE", self._path(key), query={}, expected=(HTTPStatus.NOT_FOUND,))

    def keeps_deleted(self) -> bool:
        _, body = self._send("GET", self._bucket_path, {})
        bucket = self._document(body)
        soft_delete = int(bucket.get("softDeletePolicy", {}).get("retentionDurationSeconds", 0))
        return bool(soft_delete or bucket.get("versioning", {}).get("enabled"))

    def _path(self, key: str) -> str:
        return f"{self._bucket_path}/o/{quote(key, safe='')}"

    def _authorization(self) -> dict[str, str]:
        """Return the headers with a valid token. Only one thread fetches it."""
        headers: dict[str, str] = {}
        try:
            with self._refreshing:
                if self._credentials is None:
                    self._credentials, _ = google.auth.default(scopes=[_SCOPE])
                if not self._credentials.valid:
                    self._credentials.refresh(Request())
                self._credentials.apply(headers)
        except (GoogleAuthError, OSError, ValueError) as error:
            raise CloudIdentityError(store=self._address.location, what=summary(error)) from error
        return headers

    def _send(
        self,
        method: str,
        path: str,
        query: dict[str, str | None],
        expected: Collection[int] = (),
        headers: dict[str, str] | None = None,
        data: Any = None,
    ) -> tuple[int, bytes]:
        """Send a request, and return the status and body of a success, or of an `expected` status."""
        address = self._address
        try:
            with self._connections.request(
                method,
                (address.endpoint or _ENDPOINT) + path,
                params=query,
                headers=self._authorization() | (headers or {}),
                data=data,
                timeout=(IDLE_SECONDS if data else CONNECT_SECONDS, IDLE_SECONDS),
                verify=str(address.ca) if address.ca else None,
                allow_redirects=False,
                stream=True,
            ) as answer:
                body = b"".join(answer.iter_content(None))  # `content` would read 10 KiB at a time
        except requests.RequestException as error:
            raise kind_of_broken_request(error)(store=address.location, what=summary(error)) from error
        except OSError as error:  # the file of `ca=` is missing
            raise StoreError(store=address.location, what=summary(error)) from error

        status = answer.status_code
        if status in expected:
            return status, body
        if status == HTTPStatus.NOT_FOUND:
            raise BucketNotFoundError(store=address.location, bucket=address.bucket)
        if status >= 300:
            reason = _reason(body)
            # Google has no error code of its own for an upload that was damaged on its way.
            is_damaged = status == HTTPStatus.BAD_REQUEST and "calculated CRC32C" in reason
            error_class = StoreUnreachableError if is_damaged else kind_of_status(status)
            raise error_class(store=address.location, what=f"status {status} {reason}".strip())
        is_download = "alt" in query  # other answers are JSON, which shows by itself whether it is whole
        if is_download and not announces_end(answer.headers):
            raise StoreUnreachableError(store=address.location, what="the answer broke off")
        self._has_seen_bucket = True
        return status, body

    def _document(self, body: bytes) -> Any:
        """Parse an answer. A proxy's own page must not pass as an empty listing."""
        try:
            document = json.loads(body)
        except ValueError:
            document = None
        if not isinstance(document, dict) or "kind" not in document:
            what = "the answer broke off, or is not that of Google Cloud Storage"
            raise StoreUnreachableError(store=self._address.location, what=what)
        return document


def _reason(body: bytes) -> str:
    try:
        return summary(json.loads(body)["error"]["message"])
    except (ValueError, LookupError, TypeError):  # downloads fail in plain text
        return summary(body.decode(errors="replace")) if body else ""


def _seconds(time: str) -> float:
    """Parse a time of RFC 3339, which `fromisoformat` can't on Python 3.10."""
    fraction = ".%f" if "." in time else ""
    return datetime.strptime(time, f"%Y-%m-%dT%H:%M:%S{fraction}%z").timestamp()


def connect(address: CloudAddress) -> CloudClient:
    """Return a client. It looks for credentials at its first request."""
    return GoogleClient(address)
