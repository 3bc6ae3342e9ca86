"""Opening the backend for an S3 address."""

from __future__ import annotations

from cw_snapshot.storage.backends.s3 import S3Backend
from cw_snapshot.storage.backends.s3_address import parse_s3


def open_s3(url: str) -> S3Backend:
    """Return the backend for an `s3://` address, without sending a request.

    :raises UnsupportedUrlError: the address is invalid.
    :raises StoreKeysError: the environment names a profile that does not exist.
    """
    return S3Backend(parse_s3(url))
