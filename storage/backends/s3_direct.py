"""PUT, GET and HEAD of objects without boto3's model of the API, which doubles a request's processor time.

The first request of each method goes through boto3, which finds the URL and the region. Later ones follow its
example, and are sent over the same connections. An answer that is not a plain success is handed to boto3 as
the answer to a request of its own, so errors and redirects are handled there.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from botocore.awsrequest import AWSPreparedRequest
from botocore.response import StreamingBody

_HEADERS = {
    "Range": "range",
    "IfNoneMatch": "if-none-match",
    "ContentMD5": "content-md5",
    "ChecksumAlgorithm": "x-amz-sdk-checksum-algorithm",
    "ChecksumCRC32": "x-amz-checksum-crc32",
    "ChecksumCRC64NVME": "x-amz-checksum-crc64nvme",
    "ServerSideEncryption": "x-amz-server-side-encryption",
    "SSEKMSKeyId": "x-amz-server-side-encryption-aws-kms-key-id",
}
"""The header that each argument of boto3's calls becomes."""
_DATE = "x-amz-date"
_PAYLOAD = "x-amz-content-sha256"
_TOKEN = "x-amz-security-token"  # noqa: S105 - a name, not a secret
_UNSIGNED = "UNSIGNED-PAYLOAD"
_AUTHORIZATION = re.compile(r"AWS4-HMAC-SHA256 Credential=.*/([^/]+)/s3/aws4_request, SignedHeaders=([^,]+),")


@dataclass(frozen=True, slots=True)
class SignatureDialect:
    """The names in which Google's version 4 of signatures differs from AWS's."""

    version: str
    service: str
    date_header: str
    payload_header: str


_AWS4 = SignatureDialect("AWS4", "s3", _DATE, _PAYLOAD)


def authorization(
    keys: Any,
    region: str,
    method: str,
    path: str,
    headers: Mapping[str, str],
    dialect: SignatureDialect = _AWS4,
) -> str:
    """Return the `Authorization` header that signs a request without a query, by AWS's Signature Version 4.

    :param keys: botocore's frozen credentials.
    :param headers: those to sign, with names in lower case.
    """
    names = sorted(headers)
    signed_names = ";".join(names)
    header_lines = [f"{name}:{headers[name]}" for name in names]
    payload_hash = headers[dialect.payload_header]
    canonical_request = "\n".join([method, path, "", *header_lines, "", signed_names, payload_hash])
    request_hash = hashlib.sha256(canonical_request.encode()).hexdigest()

    timestamp = headers[dialect.date_header]
    day = timestamp[:8]  # YYYYMMDD
    scope = (day, region, dialect.service, f"{dialect.version.lower()}_request")
    algorithm = f"{dialect.version}-HMAC-SHA256"
    string_to_sign = "\n".join((algorithm, timestamp, "/".join(scope), request_hash))

    signing_key = f"{dialect.version}{keys.secret_key}".encode()
    for part in scope:
        signing_key = hmac.digest(signing_key, part.encode(), "sha256")
    signature = hmac.digest(signing_key, string_to_sign.encode(), "sha256")

    credential = "/".join((keys.access_key, *scope))
    return f"{algorithm} Credential={credential}, SignedHeaders={signed_names}, Signature={signature.hex()}"


@dataclass(frozen=True, slots=True)
class _Example:
    """What a successful request of boto3 has in common with others of its method."""

    origin: str
    host: str
    folder: str
    """The URL's path up to the object's key."""
    region: str
    signs_body: bool
    unsigned: Mapping[str, bytes]
    """Headers that are the same in each request."""


class _Exchange(threading.local):
    """What `DirectClient._call` and its hook in boto3, `_before_send`, pass to each other."""

    request: Any = None
    """The last request that boto3 prepared in this thread."""
    answer: Any = None
    """What boto3 gets as the answer to its next request, instead of sending it."""


class DirectClient:
    """Three calls of a boto3 client, with the arguments and results that `S3Backend` uses. Thread-safe."""

    def __init__(self, client: Any) -> None:
        self._client = client
        # Neither is public. Without them, every request goes through boto3.
        self._credentials: Any = getattr(getattr(client, "_request_signer", None), "_credentials", None)
        self._session: Any = getattr(getattr(client, "_endpoint", None), "http_session", None)
        self._examples: dict[str, _Example] = {}
        """The request to imitate, by HTTP method. A method that is missing here goes through boto3."""
        self._exchange = _Exchange()
        client.meta.events.register("before-send.s3", self._before_send)

    def put_object(self, **arguments: Any) -> Any:
        return self._call("PUT", self._client.put_object, arguments)

    def get_object(self, **arguments: Any) -> Any:
        return self._call("GET", self._client.get_object, arguments)

    def head_object(self, **arguments: Any) -> Any:
        return self._call("HEAD", self._client.head_object, arguments)

    def _call(self, method: str, through_boto3: Callable[..., Any], arguments: Mapping[str, Any]) -> Any:
        """Send a request directly if its method has an example, and otherwise with `through_boto3`."""
        exchange = self._exchange
        body = arguments.get("Body")
        example = self._examples.get(method)
        has_empty_body = body is not None and not body.view
        if example and not has_empty_body:
            response = self._send(example, method, arguments)
            result = _plain_result(method, response)
            if result is not None:
                return result
            # Let boto3 interpret this answer: `_before_send` hands it over, so nothing is sent twice.
            exchange.answer = response
            if body is not None:
                body.seek(0)
        try:
            result = through_boto3(**arguments)
            self._learn(exchange.request, arguments["Key"])
            return result
        finally:
            exchange.request = exchange.answer = None

    def _before_send(self, request: Any, **_: object) -> Any:
        """The hook that boto3 calls with each prepared request. If it returns an answer, boto3 uses that and
        sends nothing. If it returns None, boto3 sends the request.
        """
        exchange = self._exchange
        answer = exchange.answer
        exchange.request = request
        exchange.answer = None
        return answer

    def _learn(self, request: Any, key: str) -> None:
        """Take a successful request as the example for its method, if we would have signed it the same way.
        That rules out other kinds of signatures and keys, such as those of directory buckets.
        """
        self._examples.pop(request.method, None)
        url = urlsplit(request.url)
        sent_headers = {name.lower(): os.fsdecode(value) for name, value in request.headers.items()}
        default_port = ":443" if url.scheme == "https" else ":80"
        sent_headers["host"] = url.netloc.lower().removesuffix(default_port)

        signature_v4 = _AUTHORIZATION.match(sent_headers.get("authorization", ""))
        if not signature_v4:
            return
        if not (self._session and self._credentials):
            return
        # `_send` builds a path by appending the key.
        if not url.path.endswith(f"/{key}"):
            return

        region, signed_names = signature_v4.groups()
        signed_headers = {name: sent_headers.get(name, "") for name in signed_names.split(";")}
        known_names = {"host", "content-length", _DATE, _PAYLOAD, _TOKEN, *_HEADERS.values()}
        # `_send` always signs the date and the payload's hash, and can produce only the known headers.
        if not {_DATE, _PAYLOAD} <= signed_headers.keys() <= known_names:
            return
        keys = self._credentials.get_frozen_credentials()
        our_signature = authorization(keys, region, request.method, url.path, signed_headers)
        if our_signature != sent_headers["authorization"]:
            return

        self._examples[request.method] = _Example(
            origin=f"{url.scheme}://{url.netloc}",
            host=sent_headers["host"],
            folder=url.path.removesuffix(key),
            region=region,
            signs_body=sent_headers[_PAYLOAD] != _UNSIGNED,
            unsigned={
                name: request.headers[name] for name in ("User-Agent", "Expect") if name in request.headers
            },
        )

    def _send(self, example: _Example, method: str, arguments: Mapping[str, Any]) -> Any:
        keys = self._credentials.get_frozen_credentials()
        body = arguments.get("Body")
        data = b"" if body is None else body.view
        path = example.folder + arguments["Key"]
        signed_headers = {
            _HEADERS[name]: arguments[name] for name in arguments.keys() - {"Bucket", "Key", "Body"}
        }
        signed_headers[_PAYLOAD] = hashlib.sha256(data).hexdigest() if example.signs_body else _UNSIGNED
        signed_headers[_DATE] = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        if keys.token:
            signed_headers[_TOKEN] = keys.token
        signature = authorization(
            keys, example.region, method, path, {**signed_headers, "host": example.host}
        )
        headers: Any = {**signed_headers, **example.unsigned, "Authorization": signature}
        if data:
            headers["Content-Length"] = str(len(data))
        return self._session.send(
            AWSPreparedRequest(method, example.origin + path, headers, body, method == "GET")
        )


def _plain_result(method: str, response: Any) -> dict[str, Any] | None:
    """Return what boto3 would make of a response, or None unless that is a plain success."""
    if response.status_code not in (200, 206):
        return None
    if method == "PUT":
        return None if response.content else {}
    length = response.headers.get("content-length", "")
    if not (length.isascii() and length.isdigit()):
        return None
    result: dict[str, Any] = {"ContentLength": int(length), "Body": StreamingBody(response.raw, int(length))}
    if "content-range" in response.headers:
        result["ContentRange"] = response.headers["content-range"]
    return result
