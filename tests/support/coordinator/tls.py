"""What `test_tls.py` shares with other tests."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

from cw_snapshot._certificates import KeyPair, write_private
from cw_snapshot.coordinator.protocol.tls import TlsIdentity

PAST = -timedelta(hours=1)


def written(folder: Path, pair: KeyPair, *trusted: KeyPair) -> TlsIdentity:
    identity = TlsIdentity(folder / "ca.pem", folder / "node.pem", folder / "node.key")
    write_private(identity.authority, b"".join(one.certificate_pem for one in trusted))
    pair.write(identity.certificate, identity.key)
    return identity
