"""The body and the checksum of an S3 PUT request, prepared so that boto3 does not copy the data.

By default boto3 copies a pack once to get `bytes`. Over https it copies it several more times, to send the
checksum after the body. Passing a view of the buffer, with the checksum in a header, halves the CPU time of
an upload (docs/reference/benchmarks.md).
"""

from __future__ import annotations

import hashlib
import io
import zlib
from base64 import b64encode
from importlib import import_module
from typing import Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.backends.s3_address import S3Address
from cw_snapshot.storage.pages import Bytes


class ChecksumUnavailableError(CwError):
    """`checksum=crc64nvme` in the repository's address needs the package awscrt, 0.23.4 or newer.

    Fix: `pip install 'boto3[crt]'` on every node, or use `checksum=crc32`.
    """

    code = "checksum-unavailable"
    exit_code = ExitCode.USAGE


class UploadBody(io.RawIOBase):
    """A read-only file over a buffer. `read` returns views, not copies."""

    def __init__(self, data: Bytes) -> None:
        self._view = memoryview(data).cast("B")
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def read(self, size: int | None = -1) -> Any:
        part = self._view[self._position :]
        if size is not None and size >= 0:
            part = part[:size]
        self._position += len(part)
        return part

    def readinto(self, buffer: Any) -> int:
        """Copy the next bytes into `buffer`. awscrt, which signs botocore's requests if it is installed,
        reads this way.
        """
        part = self.read(len(buffer))
        buffer[: len(part)] = part
        return len(part)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: len(self._view)}
        self._position = origins[whence] + offset
        return self._position


def checksum_arguments(kind: str, data: Bytes) -> dict[str, str]:
    """Return the arguments of `put_object` that send a checksum of `data`.

    :param kind: `crc32`, `crc64nvme`, `md5` or `off`.
    :raises ChecksumUnavailableError: the package that computes it is missing.
    """
    if kind == "off":
        return {}
    if kind == "md5":
        return {"ContentMD5": b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()}
    digest = zlib.crc32(data).to_bytes(4, "big") if kind == "crc32" else _crc64nvme(data).to_bytes(8, "big")
    return {"ChecksumAlgorithm": kind.upper(), f"Checksum{kind.upper()}": b64encode(digest).decode()}


def encryption_arguments(address: S3Address) -> dict[str, str]:
    """Return the arguments of `put_object` that ask for the address's server-side encryption."""
    arguments = {"ServerSideEncryption": address.sse, "SSEKMSKeyId": address.sse_kms_key_id}
    return {name: value for name, value in arguments.items() if value}


def _crc64nvme(data: Bytes) -> int:
    try:
        compute = import_module("awscrt.checksums").crc64nvme
    except (ImportError, AttributeError) as error:
        raise ChecksumUnavailableError from error
    return int(compute(data))
