"""An agent's pod issues its own certificates, from an authority that all these pods share.

Any agent may coordinate a job of several pods, so each holds a coordinator's key, which grants root on every
node. The authority's key grants no more than that.
"""

from __future__ import annotations

from pathlib import Path

from cw_snapshot._certificates import CertificateAuthority, write_private
from cw_snapshot.coordinator.protocol.tls import CertificateError, TlsIdentity


def issue(authority: Path, authority_key: Path, node: str, folder: Path) -> None:
    """Write the TLS files of an agent's pod into `folder`: the certificate authority's `ca.pem`, and a new
    certificate (.pem) and private key (.key) for each of its two roles, `node` and `coordinator`. The
    certificates expire when the authority's does.

    :raises CertificateError: the authority is unreadable, has expired, or can't sign.
    """
    TlsIdentity(authority, authority, authority_key).check()
    try:
        signer = CertificateAuthority.load(authority.read_bytes(), authority_key.read_bytes())
    except ValueError as error:
        raise CertificateError(path=authority, why=error) from error
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_private(folder / "ca.pem", signer.certificate_pem)
    signer.node(node).write(folder / "node.pem", folder / "node.key")
    signer.coordinator().write(folder / "coordinator.pem", folder / "coordinator.key")
