"""Translating boto3's errors into storage errors. Pure.

Every error becomes one the user can act on. `is_transient` says which may go away by themselves, and only
these are worth another try.
"""

from __future__ import annotations

import re

from botocore import exceptions as boto
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

from cw_snapshot.storage.backends.s3_address import S3Address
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
_NO_PATH_STYLE = frozenset(
    {
        "PathStyleRequestNotAllowed",  # CoreWeave
        "SecondLevelDomainForbidden",  # Alibaba OSS
        "PathStyleDomainForbidden",  # Tencent COS
        "VirtualHostDomainRequired",  # Huawei OBS
        "InvalidPathAccess",  # Volcengine TOS
    }
)
_UNUSABLE_KMS_KEY = frozenset(
    {
        "KMS.NotFoundException", "KMS.DisabledException", "KMS.InvalidKeyUsageException",
        "KMS.KMSInvalidStateException",
    }
)  # fmt: skip
_RETRYABLE = frozenset(
    {
        "SlowDown", "RequestTimeout", "RequestTimeoutException", "ThrottlingException", "Throttling",
        "TooManyRequests", "RequestLimitExceeded", "BandwidthLimitExceeded", "PriorRequestNotComplete",
        "OperationAborted", "ConditionalRequestConflict", "IncompleteBody", "BadDigest", "InvalidDigest",
        "XAmzContentSHA256Mismatch", "408", "409", "429",
        "KMS.ThrottlingException", "IDPCommunicationError",  # of the services behind encryption and roles
    }
)  # fmt: skip
"""The S3 error codes after which a request is retried, as it is after every HTTP status from 500 on. They
include a wrong upload checksum, which damage in transit can cause
(https://docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html).
"""
_BROKEN_TLS = re.compile("EOF|BAD_RECORD_MAC|BAD_LENGTH")
"""How OpenSSL reports a connection that broke, which is no fault of the certificate."""
_FAILED_FETCH = (boto.CredentialRetrievalError, boto.MetadataRetrievalError)
"""A service or program that hands out credentials has failed, as it may when many processes ask at once."""
_NO_KEYS = (
    *_FAILED_FETCH,
    boto.NoCredentialsError,
    boto.PartialCredentialsError,
    boto.ProfileNotFound,
    boto.UnauthorizedSSOTokenError,
    boto.TokenRetrievalError,
)
_TRANSPORT = (
    boto.HTTPClientError,
    boto.ConnectionError,
    boto.ResponseStreamingError,
    ResponseParserError,  # the answer broke off
    HTTPError,  # botocore lets a TLS error in the middle of a body through
)

CLIENT_ERRORS = (boto.BotoCoreError, boto.ClientError, ResponseParserError, HTTPError)
"""Every exception type that the boto3 client raises."""


class BucketElsewhereError(StoreError):
    """The S3 server of {store} says that the bucket is in another region or at another endpoint: {what}.

    Fix: give the bucket's `region=` in the repository's address. If that region has its own endpoint, give
    `endpoint=` too.
    """

    code = "bucket-elsewhere"


class PathStyleRefusedError(StoreError):
    """The S3 server of {store} wants the bucket in the host name, and not in the path: {what}.

    Fix: give `path_style=false` in the repository's address, or `addressing_style = virtual` in the AWS
    profile. With either setting, the endpoint must be a host name and not an IP address, and the bucket's
    name must be valid in DNS.
    """

    code = "store-path-style"


class KmsKeyError(StoreError):
    """The S3 server of {store} can't use the key for its server-side encryption: {what}.

    Fix: enable that key, or give the ARN of another key in the bucket's region as `sse_kms_key_id=` in the
    address. Objects can be read only with the key that they were stored with.
    """

    code = "store-kms-key"


def is_transient(error: BaseException) -> bool:
    """Return whether a translated error may go away by itself."""
    return isinstance(error, StoreUnreachableError) or isinstance(error.__cause__, _FAILED_FETCH)


def fix_for_refused_upload(error: StoreError, address: S3Address) -> str:
    """Return the fix for an error with which the store has refused every kind of trial upload.

    A bucket policy that demands a header gives the same code as a missing right, so both are named.
    """
    if isinstance(error, StoreDeniedError):
        if address.sse is None:
            return (
                f"{error.fix} If the bucket's policy demands server-side encryption, give `sse=AES256` in "
                "the address, or `sse=aws:kms&sse_kms_key_id=ARN`."
            )
        return (
            f"{error.fix} `sse=` and `sse_kms_key_id=` in the address must be what the bucket's policy "
            "demands, and a KMS key needs kms:GenerateDataKey and kms:Decrypt."
        )
    # A subclass knows its cause, and has a more exact fix than the guesses below.
    if type(error) is not StoreError:
        return error.fix
    fixes = []
    if address.checksum != "auto":
        fixes.append(
            f"remove `checksum={address.checksum}` from the address: the S3 server may need another "
            "kind of checksum"
        )
    if address.sse:
        fixes.append(
            f"remove `sse={address.sse}` from the address: the S3 server may not offer that encryption"
        )
    return "; or ".join(fixes) + "." if fixes else error.fix


def code_of(error: BaseException | None) -> str:
    """Return the S3 error code of `error`, or "" if the server did not answer."""
    if not isinstance(error, boto.ClientError):
        return ""
    return str(error.response.get("Error", {}).get("Code", ""))


def translate_error(error: Exception, *, store: str, bucket: str, asked: str) -> StoreError:
    """Return the `StoreError` that tells the user what a boto3 error means.

    :param asked: the request and the object's name, for the evidence.
    """
    evidence = [f"{asked}: {_one_line(error)}"]
    if isinstance(error, boto.SSLError) and not _BROKEN_TLS.search(str(error)):
        return StoreCertificateError(store=store, what=_reason(error), evidence=evidence)
    if isinstance(error, _NO_KEYS):
        return StoreKeysError(store=store, what=_one_line(error), evidence=evidence)
    if isinstance(error, boto.IncompleteReadError):
        return StoreUnreachableError(store=store, what="the answer broke off", evidence=evidence)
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
        what += " (the clocks of this machine and the S3 server differ)"
    region = error.response.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("x-amz-bucket-region")
    if region:
        evidence.append(f"the bucket's region is {region[:40]}")

    codes_by_class = {
        StoreKeysError: _KEYS,
        StoreFullError: _FULL,
        StoreDeniedError: _DENIED,
        BucketElsewhereError: _REDIRECTS,
        PathStyleRefusedError: _NO_PATH_STYLE,
        KmsKeyError: _UNUSABLE_KMS_KEY,
        StoreUnreachableError: _RETRYABLE,
    }
    for code_or_status in (code, str(status)):  # servers invent codes; then the status decides
        for error_class, codes in codes_by_class.items():
            if code_or_status in codes:
                return error_class(store=store, what=what, evidence=evidence)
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
    message = text.rpartition(">: ")[2] or text  # urllib3 puts the connection's repr first
    return message[:300] or type(error).__name__
