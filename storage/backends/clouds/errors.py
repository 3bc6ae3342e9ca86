"""What the failures of Google's and Azure's stores mean to the user. Pure."""

from __future__ import annotations

import re

from cw_snapshot.storage.errors import (
    StoreCertificateError,
    StoreDeniedError,
    StoreError,
    StoreFullError,
    StoreKeysError,
    StoreUnreachableError,
)

_QUERY = re.compile(r"\?[^\s'\"]+")


class CloudKeysError(StoreKeysError):
    """The repository {store} did not accept the credentials: {what}.

    Fix: renew them, for the command and every agent, and check this machine's clock.
    docs/reference/stores.md says which credentials are used.
    """

    code = "cloud-keys"


class CloudIdentityError(StoreKeysError):
    """No credentials for the repository {store} could be had: {what}.

    Fix: give the command and every agent a workload identity, and check that its service answers on this
    node. Or set GOOGLE_APPLICATION_CREDENTIALS for gs://, or AZURE_STORAGE_KEY for az://.
    """

    code = "cloud-identity"


class CloudDeniedError(StoreDeniedError):
    """The repository {store} denied access: {what}.

    Fix: give the identity the role Storage Object User on Google's bucket, or Storage Blob Data Contributor
    on Azure's container. A wrong key or `account=`, a firewall or a retention policy can be the cause too.
    """

    code = "cloud-denied"


class CloudCertificateError(StoreCertificateError):
    """The server of {store} showed a certificate that can't be trusted: {what}.

    Fix: name the file of its certificate authority with `ca=` in the address, or in REQUESTS_CA_BUNDLE.
    """

    code = "cloud-certificate"


_BY_STATUS: dict[int, type[StoreError]] = {
    401: CloudKeysError,
    403: CloudDeniedError,
    408: StoreUnreachableError,
    413: StoreFullError,
    429: StoreUnreachableError,
    501: StoreError,
    507: StoreFullError,
}


def kind_of_status(status: int) -> type[StoreError]:
    """Return the error for an HTTP status that reports a failure."""
    return _BY_STATUS.get(status, StoreUnreachableError if status >= 500 else StoreError)


def kind_of_broken_request(error: Exception) -> type[StoreError]:
    """Return the error for a request that got no whole answer. The libraries keep OpenSSL's code as text."""
    return CloudCertificateError if "CERTIFICATE_VERIFY_FAILED" in str(error) else StoreUnreachableError


def is_transient(error: BaseException) -> bool:
    """Return whether an error may pass. A service for tokens fails when many processes ask at once."""
    return isinstance(error, (StoreUnreachableError, CloudIdentityError))


def summary(error: object) -> str:
    """Return a library's or server's message as a short line. A URL's query may be a key, and is left out."""
    return " ".join(_QUERY.sub("", str(error)).split())[:400].rstrip(".") or type(error).__name__
