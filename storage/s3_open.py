"""From an address in S3 to its backend."""

from __future__ import annotations

from cw_snapshot.storage.s3 import S3Backend
from cw_snapshot.storage.s3_address import parse_s3


def open_s3(url: str) -> S3Backend:
    """The backend at `url`; nothing is asked yet.

    :raises UnsupportedUrlError: it is no address.
    :raises StoreKeysError: the environment names a profile that does not exist.
    """
    return S3Backend(parse_s3(url))
