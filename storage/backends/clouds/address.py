"""The addresses `gs://bucket/prefix` and `az://container/prefix?account=…`. Pure.

The options `endpoint`, `ca` and `patience` mean what they do for S3. Credentials are never part of an
address.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from urllib.parse import urlsplit

from cw_snapshot._system.given_path import given_path
from cw_snapshot.storage.backends import s3_address
from cw_snapshot.storage.errors import UnsupportedUrlError

_OPTIONS = {"gs": ("endpoint", "ca", "patience"), "az": ("account", "endpoint", "ca", "patience")}
_BUCKET = {"gs": re.compile(r"[a-z0-9][a-z0-9._-]{2,221}"), "az": re.compile(r"[a-z0-9][a-z0-9-]{2,62}")}
_FORM = {"gs": "gs://BUCKET/PREFIX", "az": "az://CONTAINER/PREFIX?account=NAME"}
ACCOUNT = re.compile(r"[a-z0-9]{3,24}")
"""The name of a storage account in Azure. It becomes a part of the host's name."""


@dataclass(frozen=True, slots=True)
class CloudAddress:
    """A parsed `gs://` or `az://` address."""

    scheme: str
    bucket: str
    """In Azure, the container."""
    prefix: str
    """Empty, or ending with `/`."""
    account: str | None
    endpoint: str | None
    ca: Path | None
    patience: timedelta

    @property
    def location(self) -> str:
        """The address without options, for messages."""
        url = f"{self.scheme}://{self.bucket}/{self.prefix}".rstrip("/")
        server = self.endpoint or self.account
        return f"{url} at {server}" if server else url


def parse_cloud(url: str) -> CloudAddress:
    """Parse an address that begins with `gs://` or `az://`.

    :raises UnsupportedUrlError: it is invalid. The message omits possible secrets.
    """
    try:
        return _parse(url)
    except ValueError as error:
        raise UnsupportedUrlError(url=s3_address.without_secrets(url), what=str(error)) from error


def _parse(url: str) -> CloudAddress:
    parts = urlsplit(url)
    if not _BUCKET[parts.scheme].fullmatch(parts.netloc):
        raise ValueError(f"it must be {_FORM[parts.scheme]}, with a valid name in lower case and no keys")
    options = s3_address.parse_options(parts.query, _OPTIONS[parts.scheme])
    if "account" in options and not ACCOUNT.fullmatch(options["account"]):
        raise ValueError("account must be 3 to 24 digits and letters in lower case")
    if "?" in options.get("endpoint", ""):
        raise ValueError("endpoint must have no query; give a signature in AZURE_STORAGE_SAS_TOKEN")

    prefix = s3_address.parse_prefix(parts)
    endpoint = s3_address.parse_endpoint(options["endpoint"]) if "endpoint" in options else None
    ca = given_path(options["ca"]) if "ca" in options else None
    patience = s3_address.PATIENCE
    if "patience" in options:
        patience = s3_address.parse_patience(options["patience"])
    return CloudAddress(
        scheme=parts.scheme,
        bucket=parts.netloc,
        prefix=prefix,
        account=options.get("account"),
        endpoint=endpoint,
        ca=ca,
        patience=patience,
    )
