"""Conditional writes through the S3 interface of Google Cloud Storage.

It ignores `If-None-Match` on a PUT, and has `x-goog-if-generation-match: 0` instead. It also refuses requests
with both `x-amz-` and `x-goog-` headers (https://github.com/carrierwaveuploader/carrierwave/pull/2356). So
such a PUT is signed with Google's header names (GOOG4), and with the same HMAC key.
"""

from __future__ import annotations

import os
from typing import Any
from urllib.parse import urlsplit

from cw_snapshot.storage.backends.s3_direct import SignatureDialect, authorization

NOT_UNDERSTOOD = frozenset({"SignatureDoesNotMatch", "MalformedSecurityHeader", "ExcessHeaderValues"})
"""The error codes of such a PUT behind a gateway that signs with AWS's header names. The store is then used
as one without conditional writes, which the repository detects.
"""
_GOOG4 = SignatureDialect("GOOG4", "storage", "x-goog-date", "x-goog-content-sha256")


def is_from_google(answer: Any) -> bool:
    """Return whether a result of boto3 came from Google. A private endpoint's name would not tell."""
    return "x-guploader-uploadid" in answer.get("ResponseMetadata", {}).get("HTTPHeaders", {})


def only_if_absent(keys: Any, request: Any, **_: object) -> None:
    """Add the condition to a PUT that boto3 is about to send, and sign it again."""
    url = urlsplit(request.url)
    signed_headers = {
        "host": url.netloc,
        _GOOG4.date_header: os.fsdecode(request.headers["x-amz-date"]),
        _GOOG4.payload_header: os.fsdecode(request.headers["x-amz-content-sha256"]),
        "x-goog-if-generation-match": "0",
    }
    for name in list(request.headers):
        if name.lower().startswith("x-amz-"):
            del request.headers[name]
    request.headers.update(signed_headers)
    credentials = keys.get_frozen_credentials()
    request.headers["Authorization"] = authorization(
        credentials, "auto", "PUT", url.path, signed_headers, _GOOG4
    )
