"""Issuing TLS certificates: for a real cluster, for a lab, and for the agents' pods in Kubernetes."""

from __future__ import annotations

import ipaddress
import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

COORDINATOR = "cw-snapshot-coordinator"
"""Common name of certificates that may command agents. A node's own certificate may not: a compromised node
must not command the others."""
NODE = "cw-snapshot-node"
ETCD_MEMBER = "cw-snapshot-etcd"
"""The common names of the other certificates. Host names go into subjectAltName, since a common name has at
most 64 characters.
"""
_BACKDATE = timedelta(days=1)
"""How long before its creation an authority is valid, so that `doctor` can reach a node whose clock is
behind, and say so.
"""
_SERVER = ExtendedKeyUsageOID.SERVER_AUTH
_CLIENT = ExtendedKeyUsageOID.CLIENT_AUTH
_SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=False, content_commitment=False, key_encipherment=False, data_encipherment=False,
    key_agreement=False, key_cert_sign=True, crl_sign=True, encipher_only=False, decipher_only=False,
)  # fmt: skip

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate with its private key."""

    certificate: x509.Certificate
    key: PrivateKey

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        return self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    def write(self, certificate: Path, key: Path) -> None:
        """Create or replace the two PEM files."""
        write_private(key, self.key_pem)
        write_private(certificate, self.certificate_pem)


@dataclass(frozen=True, slots=True)
class CertificateAuthority(KeyPair):
    """A self-signed authority, which signs certificates.

    Its methods that issue one take `key`, to certify an existing key instead of a new one, and `valid`, the
    time from now to its expiry. No certificate outlives its authority; by default they expire together.
    """

    @classmethod
    def create(cls, name: str, valid: timedelta = timedelta(days=365)) -> CertificateAuthority:
        """Make an authority with a new key. Its common name ends in random digits, so that two authorities
        which overlap can be told apart.
        """
        key = _new_key()
        now = datetime.now(UTC)
        # A common name has at most 64 characters, of which the space and the random digits take 9.
        prefix = f"cw-snapshot {name}"[:55]
        subject = _name(f"{prefix} {os.urandom(4).hex()}")
        certificate = (
            _builder(subject, subject, key, now - _BACKDATE, now + valid)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_SIGNS_CERTIFICATES, critical=True)
            .sign(key, hashes.SHA256())
        )
        return cls(certificate, key)

    @classmethod
    def load(cls, certificate_pem: bytes, key_pem: bytes) -> CertificateAuthority:
        """Parse an authority's certificate and key.

        :raises ValueError: they are not a self-signed CA certificate and its key. The text gives the reason.
        """
        certificate = x509.load_pem_x509_certificates(certificate_pem)[0]
        key = load_key(key_pem)
        is_authority = any(
            isinstance(extension.value, x509.BasicConstraints) and extension.value.ca
            for extension in certificate.extensions
        )
        if not is_authority or certificate.issuer != certificate.subject:
            raise ValueError("it is not a self-signed CA certificate")
        if key.public_key() != certificate.public_key():
            raise ValueError("its private key belongs to another certificate")
        return cls(certificate, key)

    def node(self, *hosts: str, key: PrivateKey | None = None, valid: timedelta | None = None) -> KeyPair:
        """Issue an agent's certificate for these names and IP addresses. It is of no use to a client."""
        return self._issue(NODE, hosts, [_SERVER], key, valid)

    def etcd_member(
        self, *hosts: str, key: PrivateKey | None = None, valid: timedelta | None = None
    ) -> KeyPair:
        """Issue the certificate of an etcd member, which is a server, and a client of its peers."""
        return self._issue(ETCD_MEMBER, hosts, [_SERVER, _CLIENT], key, valid)

    def coordinator(self, *, key: PrivateKey | None = None, valid: timedelta | None = None) -> KeyPair:
        """Issue a certificate that may command agents."""
        return self._issue(COORDINATOR, (), [_CLIENT], key, valid)

    def client(
        self, common_name: str, *, key: PrivateKey | None = None, valid: timedelta | None = None
    ) -> KeyPair:
        """Issue a client's certificate. etcd takes its common name for the name of a user."""
        return self._issue(common_name, (), [_CLIENT], key, valid)

    def _issue(
        self,
        common_name: str,
        hosts: Sequence[str],
        uses: list[x509.ObjectIdentifier],
        key: PrivateKey | None,
        valid: timedelta | None,
    ) -> KeyPair:
        key = key or _new_key()
        authority = self.certificate
        end = authority.not_valid_after_utc
        if valid is not None:
            end = min(end, datetime.now(UTC) + valid)
        builder = (
            _builder(_name(common_name), authority.subject, key, authority.not_valid_before_utc, end)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        )
        for extension in authority.extensions:
            if isinstance(extension.value, x509.SubjectKeyIdentifier):
                signer = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(extension.value)
                builder = builder.add_extension(signer, critical=False)
        if hosts:
            names = x509.SubjectAlternativeName(map(_host_name, dict.fromkeys(hosts)))
            builder = builder.add_extension(names, critical=False)
        return KeyPair(builder.sign(self.key, hashes.SHA256()), key)


def load_key(pem: bytes) -> PrivateKey:
    """Parse a private key that can sign certificates, or be certified.

    :raises ValueError: `pem` holds no such key. The text gives the reason.
    """
    try:
        key = serialization.load_pem_private_key(pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:  # TypeError: it has a password
        raise ValueError("it has no unencrypted private key in PEM form") from error
    if not isinstance(key, PrivateKey):
        raise ValueError("its key is neither an ECDSA nor an RSA key")
    return key


def is_signed_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def hosts_of(certificate: x509.Certificate) -> list[str]:
    """Return the host names and IP addresses in a certificate's subjectAltName."""
    hosts: list[str] = []
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            hosts += [
                str(name.value) for name in extension.value if isinstance(name, x509.DNSName | x509.IPAddress)
            ]
    return hosts


def write_private(path: Path, data: bytes, *, durable: bool = False) -> None:
    """Create or replace a file that only its owner can read. No reader sees it half-written.

    :param durable: wait until its content is on the disk.
    """
    fd, draft = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(fd, "wb") as file:
            file.write(data)
            if durable:
                file.flush()
                os.fsync(fd)
        Path(draft).replace(path)
    except BaseException:
        Path(draft).unlink(missing_ok=True)
        raise


def _new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: PrivateKey, begin: datetime, end: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
