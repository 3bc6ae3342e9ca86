"""Addresses of repositories in S3: `s3://bucket/prefix?endpoint=…`. Pure.

Query options, each allowed once:

`endpoint`      URL of the server; default: `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL` or the AWS profile's
`region`        the bucket's region; default: from AWS's variables or profile, else `us-east-1`
`path_style`    `true`: the bucket in the URL's path, `false`: in the host name; default: as the profile's
                `addressing_style` says, else `false` only for AWS
`ca`            file with the certificate authorities to trust; default: `AWS_CA_BUNDLE`, then the system's
`checksum`      sent with each upload: `auto` (whichever the server accepts), `crc64nvme`, `crc32`, `off`
`client`        `auto`, `boto3` or `obstore`: has no effect. Stored records of jobs and rules may have it
`patience`      seconds that one request is retried while the store does not answer; default: 300
`sse`           the server-side encryption that each upload asks for: `AES256`, `aws:kms` or `aws:kms:dsse`
`sse_kms_key_id`  the id, ARN or alias of the key for the latter two; default: the store's choice

Credentials are never part of an address, because addresses are printed, and shown by `ps`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from urllib.parse import SplitResult, parse_qsl, urlsplit

from cw_snapshot._system.given_path import given_path
from cw_snapshot.storage.backends.backend import is_name
from cw_snapshot.storage.errors import UnsupportedUrlError

CHECKSUMS = ("auto", "crc64nvme", "crc32", "off")
CLIENTS = ("auto", "boto3", "obstore")
PATIENCE = timedelta(minutes=5)
_MAX_PATIENCE_DIGITS = 6
_KMS_ENCRYPTIONS = ("aws:kms", "aws:kms:dsse")
_ENCRYPTIONS = ("AES256", *_KMS_ENCRYPTIONS)
_OPTIONS = (
    "endpoint", "region", "path_style", "ca", "checksum", "client", "patience", "sse", "sse_kms_key_id",
)  # fmt: skip
_KMS_KEY = re.compile(r"[!-~]{1,2048}")
"""The form of `sse_kms_key_id`. It becomes an HTTP header, so it has no spaces or control characters."""
_BUCKET = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{2,62}", re.ASCII)
"""The bucket names that AWS allows now or allowed before 2018
(https://docs.aws.amazon.com/AmazonS3/latest/userguide/bucketnamingrules.html).
"""


@dataclass(frozen=True, slots=True)
class S3Address:
    """A parsed repository address `s3://bucket/prefix?options`. The module's docstring describes
    the options.
    """

    bucket: str
    prefix: str = ""
    """The key prefix: empty, or ending with `/`."""
    endpoint: str | None = None
    region: str | None = None
    path_style: bool | None = None
    ca: Path | None = None
    checksum: str = "auto"
    patience: timedelta = PATIENCE
    sse: str | None = None
    sse_kms_key_id: str | None = None

    @property
    def location(self) -> str:
        """The address without options, for messages."""
        url = f"s3://{self.bucket}/{self.prefix}".rstrip("/")
        return f"{url} at {self.endpoint}" if self.endpoint else url


def parse_s3(url: str) -> S3Address:
    """Parse a repository address of the form `s3://bucket/prefix?options`.

    :raises UnsupportedUrlError: it is invalid. The message omits possible secrets.
    """
    try:
        return _parse(url)
    except ValueError as error:
        raise UnsupportedUrlError(url=without_secrets(url), what=str(error)) from error


def without_secrets(url: str) -> str:
    """Return an invalid address without the parts in which somebody may have put keys."""
    without_query = url.partition("?")[0].partition("#")[0]
    if "@" not in without_query:
        return without_query
    scheme = url.partition(":")[0]
    after_keys = without_query.rpartition("@")[2]
    return f"{scheme}://...@{after_keys}"


def _parse(url: str) -> S3Address:
    parts = urlsplit(url)
    if "@" in parts.netloc:
        raise ValueError("keys don't belong in an address; give them through AWS_ACCESS_KEY_ID or a profile")
    if not _BUCKET.fullmatch(parts.netloc):
        raise ValueError("its bucket name is invalid")
    prefix = parse_prefix(parts)
    options = parse_options(parts.query, _OPTIONS)
    _choice(options, "client", CLIENTS)  # only checked: the option has no effect
    return S3Address(
        bucket=parts.netloc,
        prefix=prefix,
        endpoint=parse_endpoint(options["endpoint"]) if "endpoint" in options else None,
        region=options.get("region"),
        path_style=_path_style(options),
        ca=given_path(options["ca"]) if "ca" in options else None,
        checksum=_choice(options, "checksum", CHECKSUMS),
        patience=parse_patience(options["patience"]) if "patience" in options else PATIENCE,
        sse=_choice(options, "sse", _ENCRYPTIONS) if "sse" in options else None,
        sse_kms_key_id=_kms_key(options),
    )


def parse_prefix(parts: SplitResult) -> str:
    """Return an address's key prefix: empty, or ending with `/`."""
    prefix = parts.path.strip("/")
    if prefix and not is_name(prefix):
        raise ValueError("its prefix needs parts of letters, digits, dot, hyphen and underscore")
    if parts.fragment:
        raise ValueError("it has a #")
    return f"{prefix}/" if prefix else ""


def parse_options(query: str, known: Sequence[str]) -> dict[str, str]:
    options: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        if name not in known:
            raise ValueError(f"there is no option {name[:20]!r}, only {', '.join(known)}")
        if name in options or not value:
            raise ValueError(f"{name} is given twice, or without a value")
        options[name] = value
    return options


def _choice(options: dict[str, str], name: str, choices: Sequence[str]) -> str:
    """Return the value of option `name`, which must be one of `choices`. The first choice is the default."""
    value = options.get(name, choices[0])
    if value not in choices:
        raise ValueError(f"{name} must be one of {', '.join(sorted(choices))}, not {value[:20]!r}")
    return value


def _path_style(options: dict[str, str]) -> bool | None:
    if "path_style" not in options:
        return None
    return _choice(options, "path_style", ("true", "false")) == "true"


def parse_endpoint(value: str) -> str:
    parts = urlsplit(value)
    is_http_url = parts.scheme in ("http", "https") and parts.hostname
    if not is_http_url or "@" in parts.netloc:
        raise ValueError("endpoint must be http://HOST:PORT or https://HOST:PORT, without keys")
    return value.rstrip("/")


def _kms_key(options: dict[str, str]) -> str | None:
    key = options.get("sse_kms_key_id")
    if key is None:
        return None
    if options.get("sse") not in _KMS_ENCRYPTIONS:
        raise ValueError("sse_kms_key_id needs sse=aws:kms")
    if not _KMS_KEY.fullmatch(key):
        raise ValueError("sse_kms_key_id must be a key's id, ARN or alias, without spaces")
    return key


def parse_patience(value: str) -> timedelta:
    is_number = value.isascii() and value.isdigit()
    if not is_number or len(value) > _MAX_PATIENCE_DIGITS:
        raise ValueError(f"patience must be a whole number of seconds, not {value[:20]!r}")
    return timedelta(seconds=int(value))
