"""Translating boto3's errors into storage errors. Pure.

Every error becomes one the user can act on. Those that may go away by themselves become
`StoreUnreachableError`, and only these are worth another try.
"""

from __future__ import annotations

import re

from botocore import exceptions as boto
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

from cw_snapshot.storage.errors import (
    BucketNotFoundError,
    StoreCertificateError,
    StoreDeniedError,
    StoreError,
    StoreFullError,
    StoreKeysError,
    StoreUnreachableError,
)

ABSENT = frozenset({"NoSuchKey", "404", "NotFound"})
"""Error codes for a missing object. The response to a HEAD has no body, so its code is the HTTP status."""
EXISTS = frozenset({"PreconditionFailed", "412"})
BEYOND_END = frozenset({"InvalidRange", "416"})
UNSUPPORTED = frozenset({"NotImplemented", "501"})
NO_CHECKSUMS = UNSUPPORTED | {
    "InvalidArgument", "InvalidRequest", "InvalidHeader", "MissingContentLength", "MalformedTrailerError",
    "XAmzContentSHA256Mismatch", "SignatureDoesNotMatch", "BadDigest", "InvalidDigest", "400", "411",
    "MissingContentMD5", "AccessDenied",
}  # fmt: skip
"""The S3 error codes with which a server refuses an upload because it wants another kind of checksum, or
because its policy requires a signed body.
"""
_KEYS = frozenset(
    {
        "InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "InvalidToken", "TokenRefreshRequired",
        "AuthorizationHeaderMalformed", "RequestTimeTooSkewed", "InvalidSecurity", "401",
    }
)  # fmt: skip
_DENIED = frozenset({"AccessDenied", "AllAccessDisabled", "AccountProblem", "MethodNotAllowed", "403", "405"})
_FULL = frozenset(
    {
        "InsufficientStorage", "EntityTooLarge", "507", "413",
        "QuotaExceeded", "InsufficientCapacity",  # Ceph
        "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded",
    }
)  # fmt: skip
_REDIRECTS = frozenset({"PermanentRedirect", "IllegalLocationConstraintException", "301", "302", "308"})
_RETRYABLE = frozenset(
    {
        "SlowDown", "RequestTimeout", "RequestTimeoutException", "ThrottlingException", "Throttling",
        "TooManyRequests", "RequestLimitExceeded", "BandwidthLimitExceeded", "PriorRequestNotComplete",
        "OperationAborted", "ConditionalRequestConflict", "IncompleteBody", "BadDigest", "InvalidDigest",
        "XAmzContentSHA256Mismatch", "408", "409", "429",
    }
)  # fmt: skip
"""The S3 error codes after which a request is retried, as it is after every HTTP status from 500 on. They
include a wrong upload checksum, which damage in transit can cause
(https://docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html).
"""
_BROKEN_TLS = re.compile("EOF|BAD_RECORD_MAC|BAD_LENGTH")
"""How OpenSSL reports a connection that broke, which is no fault of the certificate."""
_NO_KEYS = (
    boto.NoCredentialsError,
    boto.PartialCredentialsError,
    boto.CredentialRetrievalError,
    boto.ProfileNotFound,
    boto.UnauthorizedSSOTokenError,
    boto.TokenRetrievalError,
)
_TRANSPORT = (
    boto.HTTPClientError,
    boto.ConnectionError,
    boto.IncompleteReadError,
    boto.ResponseStreamingError,
    ResponseParserError,  # the answer broke off
    HTTPError,  # botocore lets a TLS error in the middle of a body through
)

CLIENT_ERRORS = (boto.BotoCoreError, boto.ClientError, ResponseParserError, HTTPError)
"""Every exception type that the boto3 client raises."""


class BucketElsewhereError(StoreError):
    """The store {store} says that the bucket is elsewhere: {what}.

    Fix: give the bucket's `region=` in the address, and the `endpoint=` of that region if there is one.
    """

    code = "bucket-elsewhere"


def code_of(error: BaseException | None) -> str:
    """Return the S3 error code of `error`, or "" if the server did not answer."""
    return str(error.response.get("Error", {}).get("Code", "")) if isinstance(error, boto.ClientError) else ""


def translate_error(error: Exception, *, store: str, bucket: str, asked: str) -> StoreError:
    """Return the `StoreError` that tells the user what a boto3 error means.

    :param asked: the request and the object's name, for the evidence.
    """
    evidence = [f"{asked}: {_one_line(error)}"]
    if isinstance(error, boto.SSLError) and not _BROKEN_TLS.search(str(error)):
        return StoreCertificateError(store=store, what=_reason(error), evidence=evidence)
    if isinstance(error, _NO_KEYS):
        return StoreKeysError(store=store, what=_one_line(error), evidence=evidence)
    if isinstance(error, _TRANSPORT):
        return StoreUnreachableError(store=store, what=_reason(error), evidence=evidence)
    if not isinstance(error, boto.ClientError):
        return StoreError(store=store, what=_one_line(error), evidence=evidence)
    code = code_of(error)
    status = int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
    message = str(error.response.get("Error", {}).get("Message", "")).strip()
    what = f"{code} {message}".strip()[:300] or f"status {status}"
    if code == "NoSuchBucket":
        return BucketNotFoundError(store=store, bucket=bucket, evidence=evidence)
    if code == "RequestTimeTooSkewed":
        what += " (the clocks of this machine and the store differ)"
    if region := error.response.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("x-amz-bucket-region"):
        evidence.append(f"the bucket's region is {region[:40]}")
    kinds = {
        StoreKeysError: _KEYS,
        StoreFullError: _FULL,
        StoreDeniedError: _DENIED,
        BucketElsewhereError: _REDIRECTS,
        StoreUnreachableError: _RETRYABLE,
    }
    for sign in (code, str(status)):  # servers invent codes; then the status decides
        for kind, signs in kinds.items():
            if sign in signs:
                return kind(store=store, what=what, evidence=evidence)
    if code in UNSUPPORTED or status == 501:
        return StoreError(store=store, what=what, evidence=evidence)
    if status >= 500:
        return StoreUnreachableError(store=store, what=what, evidence=evidence)
    return StoreError(store=store, what=what, evidence=evidence)


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())[:500] or type(error).__name__


def _reason(error: Exception) -> str:
    """Return the text of the innermost cause, which is the only useful part of a transport error."""
    cause: BaseException = error
    inner = getattr(error, "kwargs", {}).get("error")
    while isinstance(inner, BaseException) and inner is not cause:
        cause = inner
        inner = getattr(cause, "reason", None) or cause.__cause__ or cause.__context__
    text = " ".join(str(cause).split())
    return (text.rpartition(">: ")[2] or text)[:300] or type(error).__name__
