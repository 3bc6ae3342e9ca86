"""Conditional writes through the S3 interface of Google Cloud Storage.

It ignores `If-None-Match` on a PUT, and has `x-goog-if-generation-match: 0` instead. It also refuses requests
with both `x-amz-` and `x-goog-` headers (https://github.com/carrierwaveuploader/carrierwave/pull/2356). So
such a PUT is signed with Google's header names (GOOG4), and with the same HMAC key.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

NOT_UNDERSTOOD = frozenset({"SignatureDoesNotMatch", "MalformedSecurityHeader", "ExcessHeaderValues"})
"""The error codes of such a PUT behind a gateway that signs with AWS's header names. The store is then used
as one without conditional writes, which the repository detects.
"""
_DATE = "x-goog-date"
_PAYLOAD = "x-goog-content-sha256"
_ALGORITHM = "GOOG4-HMAC-SHA256"


def is_from_google(answer: Any) -> bool:
    """Return whether a result of boto3 came from Google. A private endpoint's name would not tell."""
    return "x-guploader-uploadid" in answer.get("ResponseMetadata", {}).get("HTTPHeaders", {})


def only_if_absent(keys: Any, request: Any, **_: object) -> None:
    """Add the condition to a PUT that boto3 is about to send, and sign it again."""
    url = urlsplit(request.url)
    signed_headers = {
        "host": url.netloc,
        _DATE: os.fsdecode(request.headers["x-amz-date"]),
        _PAYLOAD: os.fsdecode(request.headers["x-amz-content-sha256"]),
        "x-goog-if-generation-match": "0",
    }
    for name in list(request.headers):
        if name.lower().startswith("x-amz-"):
            del request.headers[name]
    request.headers.update(signed_headers)
    request.headers["Authorization"] = _authorization(keys.get_frozen_credentials(), url.path, signed_headers)


def _authorization(keys: Any, path: str, headers: Mapping[str, str]) -> str:
    """Return the `Authorization` header of a PUT without a query. It is AWS's Signature Version 4 with
    Google's names, for which botocore's signers have no parameters.

    :param keys: botocore's frozen credentials.
    :param headers: those to sign, with names in lower case.
    """
    names = sorted(headers)
    signed_names = ";".join(names)
    header_lines = [f"{name}:{headers[name]}" for name in names]
    canonical_request = "\n".join(["PUT", path, "", *header_lines, "", signed_names, headers[_PAYLOAD]])
    request_hash = hashlib.sha256(canonical_request.encode()).hexdigest()

    timestamp = headers[_DATE]
    day = timestamp[:8]  # YYYYMMDD
    scope = (day, "auto", "storage", "goog4_request")
    string_to_sign = "\n".join((_ALGORITHM, timestamp, "/".join(scope), request_hash))

    signing_key = f"GOOG4{keys.secret_key}".encode()
    for part in scope:
        signing_key = hmac.digest(signing_key, part.encode(), "sha256")
    signature = hmac.digest(signing_key, string_to_sign.encode(), "sha256")

    credential = "/".join((keys.access_key, *scope))
    return f"{_ALGORITHM} Credential={credential}, SignedHeaders={signed_names}, Signature={signature.hex()}"
