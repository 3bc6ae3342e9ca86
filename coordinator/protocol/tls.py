"""Mutual TLS between the coordinator and the agents."""

from __future__ import annotations

import stat
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from cw_snapshot.coordinator.input_files import KEY
from cw_snapshot.coordinator.trusted_paths import check_file, warn_once
from cw_snapshot.errors import CwError, ExitCode

COORDINATOR = "cw-snapshot-coordinator"
"""Common name of certificates that may command agents. A node's own certificate may not: a compromised node
must not command the others."""


class CertificateError(CwError):
    """{path} can't be used: {why}

    Fix: `cw-snapshot lab up` makes certificates for a lab; on a cluster see docs/guides/cluster.md.
    """

    code = "certificate"
    exit_code = ExitCode.USAGE


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """The PEM files of our certificate, its key, and the authority that we trust. Only root may
    read the key.
    """

    authority: Path
    certificate: Path
    key: Path

    def check(self) -> None:
        """Check the files before gRPC uses them, because gRPC would only say that nobody answers.

        :raises CertificateError: a file is invalid or has expired.
        """
        for path in (self.authority, self.certificate):
            try:
                first = x509.load_pem_x509_certificates(_read(path))[0]
            except ValueError as error:
                raise CertificateError(path=path, why="it is no certificate in PEM form") from error
            begin, end = first.not_valid_before_utc, first.not_valid_after_utc
            if not begin <= datetime.now(UTC) <= end:
                why = f"it is valid from {begin:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC, and not now"
                raise CertificateError(path=path, why=why)
        try:
            key = serialization.load_pem_private_key(_read(self.key), None)
        except (ValueError, TypeError) as error:  # TypeError: it has a password
            raise CertificateError(path=self.key, why="it is no open private key in PEM form") from error
        if key.public_key() != first.public_key():
            raise CertificateError(path=self.key, why=f"it is not the key of {self.certificate}")
        if self.key.stat().st_mode & stat.S_IROTH:
            warn_once(f"every user can read the private key {self.key}; `chmod 600` it")

    def server(self) -> grpc.ServerCredentials:
        self.check()
        pair = (_read(self.key), _read(self.certificate))
        return grpc.ssl_server_credentials([pair], _read(self.authority), require_client_auth=True)

    def client(self) -> grpc.ChannelCredentials:
        self.check()
        return grpc.ssl_channel_credentials(
            _read(self.authority), private_key=_read(self.key), certificate_chain=_read(self.certificate)
        )


def _read(path: Path) -> bytes:
    try:
        check_file(path)
        return KEY.read(path)
    except OSError as error:
        raise CertificateError(path=path, why=error.strerror) from error
