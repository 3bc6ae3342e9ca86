"""The backend for a bucket on an S3 server, using boto3.

Each object is stored with a single PUT, never a multipart upload, so nothing half-written can be seen or left
behind. `put_if_absent` is a PUT with `If-None-Match: *`. Some servers ignore that header; `repo init` tests
for this, and records the result in the repository's config. Google's server gets a header of its own.

Every request is retried with randomized backoff while the store is unreachable or overloaded, for as many
seconds as the option `patience=` in the S3 address says. So is fetching credentials from a role's service.
A store that has never answered gets only a short time: a wrong address or missing credentials are then more
likely than an outage.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from cw_snapshot.storage.backends.backend import (
    WHOLE_PACK,
    Backend,
    StoredObject,
    check_name,
    check_prefix,
    is_name,
)
from cw_snapshot.storage.backends.clouds import google_s3
from cw_snapshot.storage.backends.http_retries import retry_request
from cw_snapshot.storage.backends.layout import PROBES
from cw_snapshot.storage.backends.s3_address import S3Address, parse_s3
from cw_snapshot.storage.backends.s3_clients import S3Clients
from cw_snapshot.storage.backends.s3_direct import DirectClient
from cw_snapshot.storage.backends.s3_errors import (
    ABSENT,
    BEYOND_END,
    CLIENT_ERRORS,
    EXISTS,
    NO_CHECKSUMS,
    UNSUPPORTED,
    code_of,
    fix_for_refused_upload,
    is_transient,
    translate_error,
)
from cw_snapshot.storage.backends.s3_upload import UploadBody, checksum_arguments, encryption_arguments
from cw_snapshot.storage.errors import (
    ObjectMissingError,
    ObjectTooShortError,
    StoreError,
    StoreKeysError,
    StoreNotPermittedError,
    StoreUnreachableError,
)
from cw_snapshot.storage.pages import Bytes

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

_AUTO_CHECKSUMS = ("crc32", "off", "md5")
"""The upload checksums that are tried, in order, if the S3 address has `checksum=auto`. Older servers know
only MD5, which is slow, and demand it with object lock.
"""
_LARGE_BODY = 1 << 20
_VIRTUAL_BY_PROFILE = (
    "the AWS profile's addressing_style puts the bucket in the host name; `path_style=true` in the address "
    "overrides that"
)

T = TypeVar("T")


@dataclass(slots=True)
class _ServerState:
    """What we have learned about the S3 server from its responses, such as which upload checksum it accepts.
    All copies of one `S3Backend` share it, so that none has to find it out again.
    """

    uploader: DirectClient | None = None
    """The client for uploads. None until the first write probes the store."""
    checksum: str = "off"
    """The kind of checksum that is sent with each upload to this S3 server, such as `crc32` or `md5`."""
    answers: bool = False
    """Whether the server has responded at least once, to this process or to the one that started it."""
    is_google: bool = False
    """Whether an answer has shown that this is Google Cloud Storage."""
    writable: bool = False
    """Whether a write has succeeded."""
    versioned: bool | None = None
    """Whether the bucket has versioning, as shown by a delete that left a delete marker; None before the
    first delete.
    """
    lock: threading.Lock = field(default_factory=threading.Lock)


class S3Backend(Backend):
    """Stores objects below a prefix of an S3 bucket. :class:`Backend` states the contract."""

    def __init__(self, address: S3Address, *, known_to_work: bool = False) -> None:
        """Find the credentials and create a client, without sending the store a request.

        :param known_to_work: another process has used this address with the same environment. So even the
            first failure is retried for all of `patience=`.
        :raises StoreKeysError: the environment's profile does not exist, or no credentials could be fetched.
        """
        self.address = address
        self._stopped: Callable[[], bool] = lambda: False
        self._server = _ServerState(answers=known_to_work)
        self._clients = self._retry(self._create_clients)

    def _create_clients(self) -> S3Clients:
        with self._translating_errors("connect"):
            return S3Clients(self.address)

    @property
    def location(self) -> str:
        return self.address.location

    @property
    def client(self) -> S3Client:
        """The boto3 client, for requests that `Backend` does not offer."""
        return self._clients.general

    def with_cancellation(self, stopped: Callable[[], bool]) -> S3Backend:
        view = copy(self)
        view._stopped = stopped
        return view

    # --- Backend ----------------------------------------------------------------------------

    def put(self, name: str, data: Bytes) -> None:
        check_name(name)
        self._negotiate_checksum()
        self._retry(lambda: self._put(name, data))

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        check_name(name)
        self._negotiate_checksum()
        tries = 0

        def create() -> bool:
            nonlocal tries
            tries += 1
            try:
                self._create(name, data)
            except StoreError as error:
                code = code_of(error.__cause__)
                if code in UNSUPPORTED:  # unsupported header: the repository detects that
                    self._put(name, data)
                elif code in EXISTS:  # an earlier try may have succeeded unnoticed
                    # If so, the existing object is ours, and has our bytes.
                    return tries > 1 and self._get(name, offset=0, length=None) == data
                else:
                    raise
            return True

        return self._retry(create)

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._get_exactly(name, offset, length, None)

    def get_range_into(self, name: str, offset: int, buffer: memoryview) -> Bytes:
        return self._get_exactly(name, offset, len(buffer), buffer)

    @property
    def read_size(self) -> int:
        return WHOLE_PACK

    def _get_exactly(self, name: str, offset: int, length: int | None, buffer: memoryview | None) -> Bytes:
        check_name(name)
        if length != 0:
            data = self._retry(lambda: self._get(name, offset, length, buffer))
            if data is not None:
                if length in (None, len(data)):
                    return data
                raise self._too_short(name, offset, length)

        # There is nothing at `offset`, or nothing was asked for.
        size = self.head(name)
        if size is None:
            raise ObjectMissingError(name=name, store=self.location)
        if offset <= size and length in (None, 0):
            return b""
        raise self._too_short(name, offset, length)

    def _too_short(self, name: str, offset: int, length: int | None) -> ObjectTooShortError:
        return ObjectTooShortError(name=name, store=self.location, end=offset + (length or 0))

    def list(self, prefix: str) -> Iterator[StoredObject]:
        check_prefix(prefix)
        key_prefix = self.address.prefix + prefix
        continuation: dict[str, str] = {}
        while True:
            page = self._retry(lambda: self._list_page(key_prefix, continuation))  # noqa: B023  # called at once
            for entry in page.get("Contents", ()):
                name = entry["Key"].removeprefix(self.address.prefix)
                if is_name(name):  # some servers list folders, as names that end with /
                    yield StoredObject(name, entry["Size"], entry["LastModified"].timestamp())
            if not page["IsTruncated"]:
                return
            continuation = {"ContinuationToken": page["NextContinuationToken"]}

    def head(self, name: str) -> int | None:
        key = self._key(name)

        def ask_size() -> int:
            answer = self._request("head", name, self._clients.reader.head_object, Key=key)
            return self._size(answer, name)

        try:
            return self._retry(ask_size)
        except StoreError as error:
            if code_of(error.__cause__) in ABSENT:
                return None
            # The answer to a HEAD has no body that says why it failed. So send a GET, only for its error.
            if not is_transient(error):
                self._retry(lambda: self._get(name, offset=0, length=1))
            raise

    def delete(self, name: str) -> None:
        key = self._key(name)
        try:
            answer = self._retry(lambda: self._request("delete", name, self.client.delete_object, Key=key))
        except StoreError as error:
            if code_of(error.__cause__) in ABSENT:  # Google's answer, where AWS reports success
                return
            raise
        self._server.versioned = self._server.versioned or bool(answer.get("DeleteMarker"))

    def keeps_deleted(self) -> bool:
        """Return whether deleted objects keep using space, because the bucket has versioning.

        The response to a delete shows that. Before the first delete we ask for the bucket's versioning
        setting, which some credentials are not permitted to read.
        """
        if self._server.versioned is not None:
            return self._server.versioned
        try:
            return "Status" in self._request("get", "versioning", self.client.get_bucket_versioning)
        except StoreError:
            return False

    def check_writable(self) -> None:
        """Store a small object, read it and delete it."""
        has_just_probed = self._negotiate_checksum()
        if not has_just_probed:
            self._probe()

    # --- requests ---------------------------------------------------------------------------

    def _negotiate_checksum(self) -> bool:
        """Find a kind of upload checksum that the server accepts, by trial uploads before the first real
        write. Return whether this call made those uploads, which happens only once.

        Some servers refuse the newer kinds (https://github.com/boto/boto3/issues/4409), and buckets with a
        default object-lock retention refuse uploads without a checksum.
        """
        with self._server.lock:
            if self._server.writable:
                return False
            configured = self.address.checksum
            refusals: list[StoreError] = []
            candidates = _AUTO_CHECKSUMS if configured == "auto" else (configured,)
            for checksum in candidates:
                with self._translating_errors("connect"):
                    self._server.uploader = self._clients.uploader(checksum)
                    self._server.checksum = checksum
                try:
                    self._probe()
                except StoreError as error:
                    if code_of(error.__cause__) not in NO_CHECKSUMS:
                        raise
                    refusals.append(error)
                else:
                    self._server.writable = True
                    return True
            refusals[0].fix = fix_for_refused_upload(refusals[0], self.address)
            raise refusals[0]

    def _probe(self) -> None:
        name = f"{PROBES}{secrets.token_hex(8)}"
        data = secrets.token_bytes(4096)
        self._retry(lambda: self._put(name, data))
        read_back = self._retry(lambda: self._get(name, offset=0, length=None))
        with suppress(StoreNotPermittedError):  # append-only keys
            self.delete(name)
        if read_back != data:
            what = "the S3 server does not return the bytes that were stored"
            raise StoreError(store=self.location, what=what, evidence=[name])

    def _create(self, name: str, data: Bytes) -> None:
        """Send one PUT on the condition that the object does not exist, in the server's dialect."""
        if self._server.is_google:
            with self._server.lock:
                creator = self._clients.google_creator
            try:
                self._request("put", name, creator.put_object, Key=self._key(name), Body=UploadBody(data))
                return
            except StoreError as error:
                if code_of(error.__cause__) not in google_s3.NOT_UNDERSTOOD:
                    raise
        self._put(name, data, IfNoneMatch="*")

    def _put(self, name: str, data: Bytes, **conditions: str) -> None:
        assert self._server.uploader, "the checksum is negotiated before the first write"
        arguments = checksum_arguments(self._server.checksum, data) | encryption_arguments(self.address)
        arguments |= conditions
        self._request(
            "put",
            name,
            self._server.uploader.put_object,
            Key=self._key(name),
            Body=UploadBody(data),
            **arguments,
        )

    def _get(
        self, name: str, offset: int, length: int | None, buffer: memoryview | None = None
    ) -> Bytes | None:
        """Send one GET. Return None if the object does not exist or ends before `offset`."""
        range_argument = {}
        if offset or length is not None:
            last_byte = "" if length is None else offset + length - 1
            range_argument["Range"] = f"bytes={offset}-{last_byte}"
        try:
            answer = self._request(
                "get", name, self._clients.reader.get_object, Key=self._key(name), **range_argument
            )
        except StoreError as error:
            if code_of(error.__cause__) in ABSENT | BEYOND_END:
                return None
            raise
        with self._translating_errors(f"get {name}"):
            data = _read_body(answer["Body"], answer.get("ContentLength", 0), length, buffer)
        if len(data) != self._size(answer, name):
            raise self._truncated_response(name)
        if "ContentRange" not in answer:  # some servers don't know ranges
            data = data[offset:][:length]
        return data

    def _list_page(self, key_prefix: str, continuation: dict[str, str]) -> Any:
        """Fetch one page of a listing. A response that was cut off must not pass as empty: a prune could then
        delete data that is needed.
        """
        page = self._request(
            "list", key_prefix, self.client.list_objects_v2, Prefix=key_prefix, **continuation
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
        return StoreUnreachableError(store=self.location, what="the answer broke off", evidence=[name])

    def _request(self, verb: str, name: str, call: Callable[..., Any], **arguments: Any) -> Any:
        """Send one request. If the server refuses it, read the file of credentials again, and repeat the
        request once if the keys have changed since it began.

        :param verb: with `name`, describes the request in an error's evidence.
        :param call: the client's method, which gets the bucket and `arguments`.
        """
        renewals_before = self._clients.renewals
        try:
            return self._send(verb, name, call, **arguments)
        except StoreError as error:
            # The answer to a HEAD has no body, so ExpiredToken is a bare 400 there.
            refused = isinstance(error, StoreNotPermittedError) or code_of(error.__cause__) == "400"
            if not refused:
                raise
            renewals = self._clients.read_keys_again()
            if renewals == renewals_before:  # the same keys would be refused again
                raise
        if "Body" in arguments:
            arguments["Body"].seek(0)
        return self._send(verb, name, call, **arguments)

    def _send(self, verb: str, name: str, call: Callable[..., Any], **arguments: Any) -> Any:
        try:
            with self._translating_errors(f"{verb} {name}"):
                answer = call(Bucket=self.address.bucket, **arguments)
        except StoreError as error:
            # The profile may be meant for another store, and this store may have no host names for buckets.
            if self._clients.virtual_by_profile and not self._server.answers:
                error.evidence.append(_VIRTUAL_BY_PROFILE)
            raise
        self._server.answers = True
        if google_s3.is_from_google(answer):
            self._server.is_google = True
        return answer

    @contextmanager
    def _translating_errors(self, description: str) -> Iterator[None]:
        """Translate the client's errors into ours, keeping the original as the cause."""
        try:
            yield
        except CLIENT_ERRORS as error:
            raise translate_error(
                error, store=self.location, bucket=self.address.bucket, asked=description
            ) from error
        except RuntimeError as error:
            if "still expired" not in str(error):  # botocore has no class for keys that it can't renew
                raise
            raise StoreKeysError(
                store=self.location, what="they have expired", evidence=[str(error)]
            ) from error

    def _retry(self, try_once: Callable[[], T]) -> T:
        """Call `try_once`, which sends one request, until the store answers or the time for retries
        (`patience=` in the S3 address) runs out.
        """
        return retry_request(
            try_once,
            self.address.patience,
            is_transient=is_transient,
            has_answered=lambda: self._server.answers,
            stopped=self._stopped,
        )

    def _key(self, name: str) -> str:
        check_name(name)
        return self.address.prefix + name


def _read_body(body: Any, size: int, requested_size: int | None, buffer: memoryview | None) -> Bytes:
    """Read the body of a response that announces `size` bytes. The result is shorter if it broke off.

    A large range goes straight into `buffer`, or else into a numpy array, which gets huge pages.
    `body.read` would fault in small pages, and then copy and free them under the GIL.
    """
    raw: Any = getattr(body, "_raw_stream", None)
    is_large_range = size == requested_size and size >= _LARGE_BODY
    if not is_large_range:
        return bytes(body.read())
    # These attributes are private to urllib3, so another version may lack them.
    if not (hasattr(raw, "_error_catcher") and hasattr(raw, "_fp")):
        return bytes(body.read())

    data = buffer or np.empty(size, np.uint8).data
    filled = 0
    with raw._error_catcher():  # translates errors, and returns the connection to its pool
        while filled < size:
            count = raw._fp.readinto(data[filled:])
            if not count:
                break
            filled += count
    return data[:filled]


def open_s3(url: str, *, known_to_work: bool = False) -> S3Backend:
    """Return the backend for an `s3://` address, without sending the store a request.

    :param known_to_work: as for `S3Backend`.
    :raises UnsupportedUrlError: the address is invalid.
    :raises StoreKeysError: the environment names a profile that does not exist, or no credentials could
        be fetched.
    """
    return S3Backend(parse_s3(url), known_to_work=known_to_work)
