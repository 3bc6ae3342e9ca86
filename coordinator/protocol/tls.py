"""Mutual TLS between the coordinator and the agents. The files may be replaced while they are in use.

A `TlsIdentity` has the paths of three files, and a `TlsFiles` their checked content at one time.
`TlsIdentity.current` reloads changed files into a table for the whole process, `_in_use`. If the new files
are bad, the last good content stays there, so that a half-finished renewal breaks no connection.
"""

from __future__ import annotations

import codecs
import stat
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import grpc
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import NameOID

from cw_snapshot._certificates import hosts_of, is_signed_by
from cw_snapshot.coordinator.config.input_files import KEY
from cw_snapshot.coordinator.host.trusted_paths import check_file, warn_once
from cw_snapshot.errors import CwError, ExitCode


class CertificateError(CwError):
    """{path} can't be used: {why}

    Fix: `cw-snapshot cluster issue` makes and renews a cluster's certificates; see docs/guides/cluster.md.
    """

    code = "certificate"
    exit_code = ExitCode.USAGE


@dataclass(frozen=True)
class TlsFiles:
    """The content of an identity's three files at one time, after it was checked."""

    content: tuple[bytes, ...] = field(repr=False)
    """The PEM bytes of the authority's file, the certificate and the key."""
    authorities: list[x509.Certificate]
    """All authorities that we trust; two while one replaces the other."""
    certificate: x509.Certificate
    signer: x509.Certificate | None
    """The authority of ours that signed our certificate. Our peers may trust one that we don't."""

    @property
    def authority(self) -> x509.Certificate:
        """The authority whose expiry ends this identity's use."""
        return self.signer or max(self.authorities, key=_expiry)

    @cached_property
    def client(self) -> grpc.ChannelCredentials:
        authority, certificate, key = self.content
        return grpc.ssl_channel_credentials(authority, private_key=key, certificate_chain=certificate)

    @cached_property
    def server(self) -> grpc.ServerCertificateConfiguration:
        authority, certificate, key = self.content
        return grpc.ssl_server_certificate_configuration([(key, certificate)], authority)


_in_use: dict[TlsIdentity, TlsFiles] = {}
"""The last good content of each identity's files."""
_COARSEST_TICK_SECONDS = 2
_reloading = threading.Lock()


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """The PEM files of our certificate, its key, and the authorities that we trust. Only root may
    read the key.
    """

    authority: Path
    certificate: Path
    key: Path
    node: str = ""
    """For an agent: the name that its certificate must have."""

    def check(self) -> TlsFiles:
        """Read and check the files before gRPC uses them, because gRPC would only say that nobody answers.

        :raises CertificateError: a file is invalid or has expired.
        """
        content = self._content()
        while True:
            try:
                return self._parse(content)
            except CertificateError:
                # The files may just have been replaced, one by one. Try again if they have changed.
                previous_content = content
                content = self._content()
                if content == previous_content:
                    raise

    def current(self) -> TlsFiles:
        """Return the content of the files. While they are bad or half-written, warn, and return what this
        process last found good. The result is the same object until it changes.

        :raises CertificateError: the files were never good, or what was good has expired.
        """
        with _reloading:
            old = _in_use.get(self)
            try:
                if old is None or self._content() != old.content:
                    _in_use[self] = self.check_successor()
            except CwError as error:
                if old is None:
                    raise
                warn_once(f"{error.message}; the certificates that were loaded before stay in use")
            files = _in_use[self]
            self._check_dates(files)
            return files

    def check_successor(self) -> TlsFiles:
        """As :meth:`check`, and refuse files of which only some were replaced for a new authority."""
        new = self.check()
        old = _in_use.get(self)
        had_signer = old is not None and old.signer is not None
        if had_signer and not new.signer:
            raise CertificateError(path=self.certificate, why=f"no authority in {self.authority} signed it")
        return new

    def for_node(self, node: str) -> TlsIdentity:
        """Return this identity for the agent of a node. If the certificate has only the long form of that
        host name, or only the short one, the result has that form: coordinators can reach it by no other.

        :raises CertificateError: the certificate is another node's, or a file is invalid.
        """
        names = _names(self.check().certificate)
        other_forms = [name for name in names if _is_form_of(name, node)]
        if len(other_forms) == 1 and not _covers(names, node):
            node = other_forms[0]
        identity = replace(self, node=node)
        identity.check()  # raises unless the certificate is valid for that name
        return identity

    def server(self) -> grpc.ServerCredentials:
        """Return credentials that give each new connection what :meth:`current` last returned. Somebody must
        call that regularly: a handshake does not wait for the disk.
        """
        served_files = self.current()

        def new_configuration() -> Any:
            """Return the configuration for new connections, or None to keep the last."""
            nonlocal served_files
            previous_files = served_files
            served_files = _in_use[self]
            return None if served_files is previous_files else served_files.server

        return grpc.dynamic_ssl_server_credentials(
            served_files.server, new_configuration, require_client_authentication=True
        )

    def client(self) -> grpc.ChannelCredentials:
        """Return the credentials of :meth:`current`. A channel keeps those that it was opened with, so a
        long-lived caller opens a new channel when this returns another object.
        """
        return self.current().client

    def _content(self) -> tuple[bytes, ...]:
        return tuple(map(_read_if_changed, (self.authority, self.certificate, self.key)))

    def _parse(self, content: tuple[bytes, ...]) -> TlsFiles:
        authority_pem, certificate_pem, key_pem = content
        authorities = _certificates(self.authority, authority_pem)
        chain = _certificates(self.certificate, certificate_pem)
        certificate = chain[0]
        signers = [
            authority for authority in authorities if any(is_signed_by(link, authority) for link in chain)
        ]
        files = TlsFiles(content, authorities, certificate, signer=max(signers, key=_expiry, default=None))
        self._check_dates(files)

        try:
            key = serialization.load_pem_private_key(key_pem, None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:  # TypeError: it has a password
            raise CertificateError(
                path=self.key, why="it is not an unencrypted private key in PEM form"
            ) from error
        if key.public_key() != certificate.public_key():
            raise CertificateError(path=self.key, why=f"it is not the key of {self.certificate}")
        if self.node:
            self._check_node_name(certificate)
        with suppress(OSError):  # it is just being replaced
            if self.key.stat().st_mode & stat.S_IROTH:
                warn_once(f"every user can read the private key {self.key}; `chmod 600` it")
        return files

    def _check_node_name(self, certificate: x509.Certificate) -> None:
        names = _names(certificate)
        if not _covers(names, self.node):
            why = f"it is for {', '.join(names) or 'no host'}, but this node's name (--node) is {self.node}"
            raise CertificateError(path=self.certificate, why=why)

    def _check_dates(self, files: TlsFiles) -> None:
        for path, certificate in ((self.authority, files.authority), (self.certificate, files.certificate)):
            begin = certificate.not_valid_before_utc
            end = certificate.not_valid_after_utc
            if not begin <= datetime.now(UTC) <= end:
                why = f"it is valid from {begin:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC, and not now"
                raise CertificateError(path=path, why=why)


def _expiry(certificate: x509.Certificate) -> datetime:
    return certificate.not_valid_after_utc


def common_names(certificate: x509.Certificate) -> list[str]:
    return [
        str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    ]


def _names(certificate: x509.Certificate) -> list[str]:
    """Return the names that gRPC compares a server's with: the common name counts only without others."""
    return hosts_of(certificate) or common_names(certificate)


def _is_form_of(name: str, node: str) -> bool:
    """Return whether one of two host names is the other's short form, as `n1` is of `n1.example.com`."""
    short_name = name.partition(".")[0]
    short_node = node.partition(".")[0]
    if short_name.isdigit():  # an IP address has no short form
        return False
    return name == short_node or node == short_name


def _covers(names: list[str], node: str) -> bool:
    """Return whether a certificate with these names is valid for a node, exactly or by a wildcard."""
    node = node.lower().removesuffix(".")
    _, _, domain = node.partition(".")
    return any(name.lower().removesuffix(".") in (node, f"*.{domain}") for name in names)


def _certificates(path: Path, pem: bytes) -> list[x509.Certificate]:
    try:
        certificates = x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise CertificateError(path=path, why="it is not a certificate in PEM form") from error
    if pem.count(b"-----BEGIN ") > pem.count(b"-----END "):
        raise CertificateError(path=path, why="it ends in the middle of a certificate")
    return certificates


def _read_if_changed(path: Path) -> bytes:
    """As `read_pem`, but cached while the file is unchanged. Each call to a store or a node comes here, and
    checking who may write the path would cost more than that call.
    """
    with suppress(OSError):  # `read_pem` names the cause
        file_stat = path.stat()
        # A second write within one tick of the file system's clock would leave the time as it is.
        if time.time() - file_stat.st_ctime > _COARSEST_TICK_SECONDS:
            return _read_version(path, (file_stat.st_dev, file_stat.st_ino, file_stat.st_ctime_ns))
    return read_pem(path)


@lru_cache(maxsize=16)
def _read_version(path: Path, _version: tuple[int, int, int]) -> bytes:
    return read_pem(path)


def read_pem(path: Path) -> bytes:
    """Read a certificate or key, after checking who may have written it."""
    try:
        check_file(path)
        return KEY.read(path).removeprefix(codecs.BOM_UTF8)
    except OSError as error:
        raise CertificateError(path=path, why=error.strerror) from error
