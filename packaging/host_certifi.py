"""The bundle's `certifi`, which the clients ask for authorities: trust those that this machine trusts."""

import os
from pathlib import Path

_SYSTEMS = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
)


def where() -> str:
    """A file of certificates; botocore's own on a machine that has none."""
    files = [os.environ.get("SSL_CERT_FILE", ""), *_SYSTEMS]
    return next((f for f in files if Path(f).is_file()), str(Path(__file__).parent / "botocore/cacert.pem"))
