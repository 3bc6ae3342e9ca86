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
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

from cw_snapshot.storage.backends.backend import (
    WHOLE_PACK,
    Backend,
    StoredObject,
    check_name,
    check_prefix,
    is_name,
)
from cw_snapshot.storage.backends.http_retries import retry_request
from cw_snapshot.storage.backends.layout import PROBES
from cw_snapshot.storage.backends.s3_address import S3Address, parse_s3
from cw_snapshot.storage.backends.s3_errors import (
    ABSENT,
    EXISTS,
    NO_CHECKSUMS,
    UNSUPPORTED,
    code_of,
    fix_for_refused_upload,
    is_transient,
)
from cw_snapshot.storage.backends.s3_requests import S3Requests
from cw_snapshot.storage.errors import (
    ObjectMissingError,
    ObjectTooShortError,
    StoreError,
    StoreNotPermittedError,
)
from cw_snapshot.storage.pages import Bytes

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

_AUTO_CHECKSUMS = ("crc32", "off", "md5")
"""The upload checksums that are tried, in order, if the S3 address has `checksum=auto`. Older servers know
only MD5, which is slow, and demand it with object lock.
"""

T = TypeVar("T")


@dataclass(slots=True)
class _BucketState:
    """What all copies of one `S3Backend` have learned about the bucket."""

    has_checksum: bool = False
    """Whether a trial upload has succeeded, and so settled the kind of checksum."""
    negotiating: threading.Lock = field(default_factory=threading.Lock)
    versioned: bool | None = None
    """Whether a delete has left a delete marker; None before the first delete."""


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
        self._bucket = _BucketState()
        self._requests = S3Requests(address, has_answered=known_to_work)
        self._retry(self._requests.connect)

    @property
    def location(self) -> str:
        return self.address.location

    @property
    def client(self) -> S3Client:
        """The boto3 client, for requests that `Backend` does not offer."""
        return self._requests.clients.general

    def with_cancellation(self, stopped: Callable[[], bool]) -> S3Backend:
        view = copy(self)
        view._stopped = stopped
        return view

    def put(self, name: str, data: Bytes) -> None:
        check_name(name)
        self._negotiate_checksum()
        self._retry(lambda: self._requests.put(name, data))

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        check_name(name)
        self._negotiate_checksum()
        tries = 0

        def create() -> bool:
            nonlocal tries
            tries += 1
            try:
                self._requests.create(name, data)
            except StoreError as error:
                code = code_of(error.__cause__)
                if code in UNSUPPORTED:  # unsupported header: the repository detects that
                    self._requests.put(name, data)
                elif code in EXISTS:  # an earlier try may have succeeded unnoticed
                    # If so, the existing object is ours, and has our bytes.
                    return tries > 1 and self._requests.get(name, offset=0, length=None) == data
                else:
                    raise
            return True

        return self._retry(create)

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._get_exactly(name, offset, length, None)

    def get_range_into(self, name: str, offset: int, buffer: memoryview) -> Bytes:
        return self._get_exactly(name, offset, len(buffer), buffer)

    def get_whole(self, name: str, limit: int) -> Bytes | int:
        data = self._retry(lambda: self._requests.get_whole(name, limit))
        if data is None:
            raise ObjectMissingError(name=name, store=self.location)
        return data

    @property
    def read_size(self) -> int:
        return WHOLE_PACK

    def _get_exactly(self, name: str, offset: int, length: int | None, buffer: memoryview | None) -> Bytes:
        check_name(name)
        if length != 0:
            data = self._retry(lambda: self._requests.get(name, offset, length, buffer))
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
            page = self._retry(lambda: self._requests.list_page(key_prefix, continuation))  # noqa: B023  # called at once
            for entry in page.get("Contents", ()):
                name = entry["Key"].removeprefix(self.address.prefix)
                if is_name(name):  # some servers list folders, as names that end with /
                    yield StoredObject(name, entry["Size"], entry["LastModified"].timestamp())
            if not page["IsTruncated"]:
                return
            continuation = {"ContinuationToken": page["NextContinuationToken"]}

    def head(self, name: str) -> int | None:
        try:
            return self._retry(lambda: self._requests.head(name))
        except StoreError as error:
            if code_of(error.__cause__) in ABSENT:
                return None
            # The answer to a HEAD has no body that says why it failed. So send a GET, only for its error.
            if not is_transient(error):
                self._retry(lambda: self._requests.get(name, offset=0, length=1))
            raise

    def delete(self, name: str) -> None:
        try:
            left_marker = self._retry(lambda: self._requests.delete(name))
        except StoreError as error:
            if code_of(error.__cause__) in ABSENT:  # Google's answer, where AWS reports success
                return
            raise
        self._bucket.versioned = self._bucket.versioned or left_marker

    def keeps_deleted(self) -> bool:
        """Return whether deleted objects keep using space, because the bucket has versioning.

        The response to a delete shows that. Before the first delete we ask for the bucket's versioning
        setting, which some credentials are not permitted to read.
        """
        if self._bucket.versioned is not None:
            return self._bucket.versioned
        try:
            return self._requests.has_versioning()
        except StoreError:
            return False

    def check_writable(self) -> None:
        """Store a small object, read it and delete it."""
        has_just_probed = self._negotiate_checksum()
        if not has_just_probed:
            self._probe()

    def _negotiate_checksum(self) -> bool:
        """Find a kind of upload checksum that the server accepts, by trial uploads before the first real
        write. Return whether this call made those uploads, which happens only once.

        Some servers refuse the newer kinds (https://github.com/boto/boto3/issues/4409), and buckets with a
        default object-lock retention refuse uploads without a checksum.
        """
        with self._bucket.negotiating:
            if self._bucket.has_checksum:
                return False
            configured = self.address.checksum
            refusals: list[StoreError] = []
            candidates = _AUTO_CHECKSUMS if configured == "auto" else (configured,)
            for checksum in candidates:
                self._requests.use_checksum(checksum)
                try:
                    self._probe()
                except StoreError as error:
                    if code_of(error.__cause__) not in NO_CHECKSUMS:
                        raise
                    refusals.append(error)
                else:
                    self._bucket.has_checksum = True
                    return True
            refusals[0].fix = fix_for_refused_upload(refusals[0], self.address)
            raise refusals[0]

    def _probe(self) -> None:
        name = f"{PROBES}{secrets.token_hex(8)}"
        data = secrets.token_bytes(4096)
        self._retry(lambda: self._requests.put(name, data))
        read_back = self._retry(lambda: self._requests.get(name, offset=0, length=None))
        with suppress(StoreNotPermittedError):  # append-only keys
            self.delete(name)
        if read_back != data:
            what = "the S3 server does not return the bytes that were stored"
            raise StoreError(store=self.location, what=what, evidence=[name])

    def _retry(self, try_once: Callable[[], T]) -> T:
        """Call `try_once`, which sends one request, until the store answers or the time for retries
        (`patience=` in the S3 address) runs out.
        """
        return retry_request(
            try_once,
            self.address.patience,
            is_transient=is_transient,
            has_answered=lambda: self._requests.has_answered,
            stopped=self._stopped,
        )


def open_s3(url: str, *, known_to_work: bool = False) -> S3Backend:
    """Return the backend for an `s3://` address, without sending the store a request.

    :param known_to_work: as for `S3Backend`.
    :raises UnsupportedUrlError: the address is invalid.
    :raises StoreKeysError: the environment names a profile that does not exist, or no credentials could
        be fetched.
    """
    return S3Backend(parse_s3(url), known_to_work=known_to_work)
