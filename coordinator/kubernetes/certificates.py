"""An agent's pod issues its own certificates, from an authority that all these pods share.

Any agent may coordinate a job of several pods, so each holds a coordinator's key, which grants root on every
node. The authority's key grants no more than that.
"""

from __future__ import annotations

from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cw_snapshot.coordinator.protocol.tls import COORDINATOR, CertificateError, TlsIdentity


def issue(authority: Path, authority_key: Path, node: str, folder: Path) -> None:
    """Write the TLS files of an agent's pod into `folder`: the certificate authority's `ca.pem`, and a new
    certificate (.pem) and private key (.key) for each of its two roles, `node` and `coordinator`. The
    certificates expire when the authority's does.

    :raises CertificateError: the authority is unreadable, has expired, or can't sign.
    """
    TlsIdentity(authority, authority, authority_key).check()
    issuer = x509.load_pem_x509_certificates(authority.read_bytes())[0]
    signer = load_pem_private_key(authority_key.read_bytes(), None)
    if not isinstance(signer, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise CertificateError(path=authority_key, why="it is neither an ECDSA nor an RSA key")
    signs = any(isinstance(one.value, x509.BasicConstraints) and one.value.ca for one in issuer.extensions)
    if not signs or issuer.issuer != issuer.subject:
        raise CertificateError(path=authority, why="it is not a self-signed CA certificate")
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write(folder / "ca.pem", issuer.public_bytes(Encoding.PEM))
    for stem, common_name, host, use in (
        ("node", "cw-snapshot-node", node, ExtendedKeyUsageOID.SERVER_AUTH),
        ("coordinator", COORDINATOR, COORDINATOR, ExtendedKeyUsageOID.CLIENT_AUTH),
    ):
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)]))
            .issuer_name(issuer.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(issuer.not_valid_before_utc)
            .not_valid_after(issuer.not_valid_after_utc)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([use]), critical=False)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
            .sign(signer, hashes.SHA256())
        )
        _write(folder / f"{stem}.pem", certificate.public_bytes(Encoding.PEM))
        _write(folder / f"{stem}.key", key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def _write(path: Path, data: bytes) -> None:
    path.touch(0o600)
    path.write_bytes(data)
