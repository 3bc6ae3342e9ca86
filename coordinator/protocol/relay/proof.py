"""A relay's proof that it holds a coordinator's key.

A relay reads other nodes' requests, and could forge their answers. So only a node with a coordinator's key
may relay, since it could command those nodes anyway. TLS shows only the node's own certificate, so the relay
also signs a random challenge with the coordinator's key.
"""

from __future__ import annotations

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from cw_snapshot._certificates import COORDINATOR, is_signed_by, load_key
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.relay.relay_pb2 import FromRelay
from cw_snapshot.coordinator.protocol.tls import TlsFiles, common_names

_PURPOSE = b"cw-snapshot relay\0"
"""Precedes the challenge, so that the signature is of no use in a TLS handshake."""


def prove(coordinator: TlsFiles, challenge: bytes) -> FromRelay:
    """Sign a challenge. The caller must have checked that it comes from a coordinator. Otherwise a node
    without the key could have us sign a challenge that was put to that node.

    :raises ValueError: the key is neither an ECDSA nor an RSA key.
    """
    _, _, key_pem = coordinator.content
    key = load_key(key_pem)
    if isinstance(key, ec.EllipticCurvePrivateKey):
        signature = key.sign(_PURPOSE + challenge, ec.ECDSA(hashes.SHA256()))
    else:
        signature = key.sign(_PURPOSE + challenge, padding.PKCS1v15(), hashes.SHA256())
    return FromRelay(certificate=coordinator.certificate.public_bytes(Encoding.PEM), signature=signature)


def is_proven(answer: FromRelay, challenge: bytes, ours: TlsFiles) -> bool:
    """Return whether a coordinator's key, from an authority that we trust, has signed our challenge."""
    with dropping(ValueError, InvalidSignature, UnsupportedAlgorithm):
        certificate = x509.load_pem_x509_certificate(answer.certificate)
        key = certificate.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(answer.signature, _PURPOSE + challenge, ec.ECDSA(hashes.SHA256()))
        elif isinstance(key, rsa.RSAPublicKey):
            key.verify(answer.signature, _PURPOSE + challenge, padding.PKCS1v15(), hashes.SHA256())
        else:
            return False
        return _is_coordinators(certificate, ours)
    return False


def _is_coordinators(certificate: x509.Certificate, ours: TlsFiles) -> bool:
    if COORDINATOR not in common_names(certificate):
        return False
    if not certificate.not_valid_before_utc <= runtime.now() <= certificate.not_valid_after_utc:
        return False
    # Only our own file says which intermediate authorities count.
    _, our_chain, _ = ours.content
    _, *intermediates = x509.load_pem_x509_certificates(our_chain)
    signers = [*ours.authorities, *intermediates]
    return any(is_signed_by(certificate, signer) for signer in signers)
