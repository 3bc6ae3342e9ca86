"""Single requests to an S3 server. `s3.py` repeats those that fail."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

from cw_snapshot.storage.backends.backend import check_name
from cw_snapshot.storage.backends.clouds import google_s3
from cw_snapshot.storage.backends.s3_address import S3Address
from cw_snapshot.storage.backends.s3_clients import S3Clients
from cw_snapshot.storage.backends.s3_errors import ABSENT, BEYOND_END, CLIENT_ERRORS, code_of, translate_error
from cw_snapshot.storage.backends.s3_upload import UploadBody, checksum_arguments, encryption_arguments
from cw_snapshot.storage.errors import (
    StoreError,
    StoreKeysError,
    StoreNotPermittedError,
    StoreUnreachableError,
)
from cw_snapshot.storage.pages import Bytes

if TYPE_CHECKING:
    from botocore.response import StreamingBody
    from types_boto3_s3 import S3Client

_LARGE_BODY = 1 << 20
_PIECE = 256 << 10
"""The bytes of one read of a large body: few enough to be copied while they are in the processor's cache."""
_VIRTUAL_BY_PROFILE = (
    "the AWS profile's addressing_style puts the bucket in the host name; `path_style=true` in the address "
    "overrides that"
)


class S3Requests:
    """Sends requests to one bucket, and remembers what the answers say about its server. Call `connect`
    first, and `use_checksum` before the first upload.
    """

    clients: S3Clients

    def __init__(self, address: S3Address, *, has_answered: bool) -> None:
        self.has_answered = has_answered
        """Whether the server has responded at least once, to this process or to the one that started it."""
        self._address = address
        self._is_google = False
        self._uploader: S3Client | None = None
        self._checksum = "off"
        self._creating_client = threading.Lock()

    def connect(self) -> None:
        """Find the credentials, and create the clients."""
        with self._translating_errors("connect"):
            self.clients = S3Clients(self._address)

    def use_checksum(self, checksum: str) -> None:
        """Send this kind of checksum, such as `crc32`, with each upload."""
        with self._creating_client, self._translating_errors("connect"):
            self._uploader = self.clients.uploader(checksum)
            self._checksum = checksum

    def put(self, name: str, data: Bytes, **conditions: str) -> None:
        assert self._uploader, "the checksum is negotiated before the first write"
        arguments = checksum_arguments(self._checksum, data) | encryption_arguments(self._address)
        arguments |= conditions
        self._request(
            "put",
            name,
            self._uploader.put_object,
            Key=self._key(name),
            Body=UploadBody(data),
            **arguments,
        )

    def create(self, name: str, data: Bytes) -> None:
        """Send one PUT on the condition that the object does not exist, in the server's dialect."""
        if self._is_google:
            with self._creating_client:
                creator = self.clients.google_creator
            try:
                self._request("put", name, creator.put_object, Key=self._key(name), Body=UploadBody(data))
                return
            except StoreError as error:
                if code_of(error.__cause__) not in google_s3.NOT_UNDERSTOOD:
                    raise
        self.put(name, data, IfNoneMatch="*")

    def get(
        self, name: str, offset: int, length: int | None, buffer: memoryview | None = None
    ) -> Bytes | None:
        """Send one GET. Return None if the object does not exist or ends before `offset`."""
        range_argument = {}
        if offset or length is not None:
            last_byte = "" if length is None else offset + length - 1
            range_argument["Range"] = f"bytes={offset}-{last_byte}"
        answer = self._begin_get(name, **range_argument)
        if answer is None:
            return None
        data = self._body(answer, name, length, buffer)
        if "ContentRange" not in answer:  # some servers don't know ranges
            data = data[offset:][:length]
        return data

    def get_whole(self, name: str, limit: int) -> Bytes | int | None:
        """Send one GET. Return None if there is no such object, and only its size if that exceeds `limit`."""
        answer = self._begin_get(name)
        if answer is None:
            return None
        with closing(answer["Body"]):
            size = self._size(answer, name)
            return size if size > limit else self._body(answer, name, None, None)

    def _begin_get(self, name: str, **range_argument: str) -> Any:
        """Return the response to a GET with its body unread, or None if there is nothing to read."""
        try:
            return self._request(
                "get", name, self.clients.general.get_object, Key=self._key(name), **range_argument
            )
        except StoreError as error:
            if code_of(error.__cause__) in ABSENT | BEYOND_END:
                return None
            raise

    def _body(self, answer: Any, name: str, length: int | None, buffer: memoryview | None) -> Bytes:
        with self._translating_errors(f"get {name}"):
            data = _read_body(answer["Body"], answer.get("ContentLength", 0), length, buffer)
        if len(data) != self._size(answer, name):
            raise self._truncated_response(name)
        return data

    def head(self, name: str) -> int:
        """Send one HEAD, and return the object's size."""
        answer = self._request("head", name, self.clients.general.head_object, Key=self._key(name))
        return self._size(answer, name)

    def delete(self, name: str) -> bool:
        """Send one DELETE. Return whether it has left a delete marker, as in a bucket with versioning."""
        answer = self._request("delete", name, self.clients.general.delete_object, Key=self._key(name))
        return bool(answer.get("DeleteMarker"))

    def has_versioning(self) -> bool:
        return "Status" in self._request("get", "versioning", self.clients.general.get_bucket_versioning)

    def list_page(self, key_prefix: str, continuation: dict[str, str]) -> Any:
        """Fetch one page of a listing. A response that was cut off must not pass as empty: a prune could then
        delete data that is needed.
        """
        page = self._request(
            "list", key_prefix, self.clients.general.list_objects_v2, Prefix=key_prefix, **continuation
        )
        if "IsTruncated" not in page:
            raise self._truncated_response(key_prefix)
        return page

    def _size(self, answer: Any, name: str) -> int:
        """Return a response's ContentLength. A response without one was cut off without the client
        noticing.
        """
        if "ContentLength" not in answer:
            raise self._truncated_response(name)
        return int(answer["ContentLength"])

    def _truncated_response(self, name: str) -> StoreUnreachableError:
        return StoreUnreachableError(
            store=self._address.location, what="the answer broke off", evidence=[name]
        )

    def _request(self, verb: str, name: str, call: Callable[..., Any], **arguments: Any) -> Any:
        """Send one request. If the server refuses it, read the file of credentials again, and repeat the
        request once if the keys have changed since it began.

        :param verb: with `name`, describes the request in an error's evidence.
        :param call: the client's method, which gets the bucket and `arguments`.
        """
        renewals_before = self.clients.renewals
        try:
            return self._send(verb, name, call, **arguments)
        except StoreError as error:
            # The answer to a HEAD has no body, so ExpiredToken is a bare 400 there.
            refused = isinstance(error, StoreNotPermittedError) or code_of(error.__cause__) == "400"
            if not refused:
                raise
            renewals = self.clients.read_keys_again()
            if renewals == renewals_before:  # the same keys would be refused again
                raise
        if "Body" in arguments:
            arguments["Body"].seek(0)
        return self._send(verb, name, call, **arguments)

    def _send(self, verb: str, name: str, call: Callable[..., Any], **arguments: Any) -> Any:
        try:
            with self._translating_errors(f"{verb} {name}"):
                answer = call(Bucket=self._address.bucket, **arguments)
        except StoreError as error:
            # The profile may be meant for another store, and this store may have no host names for buckets.
            if self.clients.virtual_by_profile and not self.has_answered:
                error.evidence.append(_VIRTUAL_BY_PROFILE)
            raise
        self.has_answered = True
        if google_s3.is_from_google(answer):
            self._is_google = True
        return answer

    @contextmanager
    def _translating_errors(self, description: str) -> Iterator[None]:
        """Translate the client's errors into ours, keeping the original as the cause."""
        try:
            yield
        except CLIENT_ERRORS as error:
            raise translate_error(
                error, store=self._address.location, bucket=self._address.bucket, asked=description
            ) from error
        except RuntimeError as error:
            if "still expired" not in str(error):  # botocore has no class for keys that it can't renew
                raise
            raise StoreKeysError(
                store=self._address.location, what="they have expired", evidence=[str(error)]
            ) from error

    def _key(self, name: str) -> str:
        check_name(name)
        return self._address.prefix + name


def _read_body(
    body: StreamingBody, size: int, requested_size: int | None, buffer: memoryview | None
) -> Bytes:
    """Read the body of a response that announces `size` bytes. `body.read` raises if it breaks off.

    A large range is read in pieces into `buffer`, or else into a numpy array, which gets huge pages. One
    `body.read` of all of it would fault in small pages, and free them under the GIL.
    """
    is_large_range = size == requested_size and size >= _LARGE_BODY
    if not is_large_range:
        return body.read()
    import numpy as np  # late: a command that reads only commits starts sooner without it

    data = buffer or np.empty(size, np.uint8).data
    target = np.frombuffer(data, np.uint8)
    filled = 0
    while filled < size:
        piece = body.read(min(_PIECE, size - filled))
        target[filled : filled + len(piece)] = np.frombuffer(piece, np.uint8)  # copies without the GIL
        filled += len(piece)
    return data
