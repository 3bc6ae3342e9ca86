"""The TLS files of a lab: its authority, its nodes, its etcd members and its coordinator."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from cw_snapshot._certificates import CertificateAuthority, write_private


def write_certificates(
    cluster: str,
    nodes: Mapping[str, str],
    folder: Path,
    etcd: Mapping[str, str] | None = None,
    clients: Sequence[str] = (),
) -> CertificateAuthority:
    """Write `ca.pem`, and NAME.pem and NAME.key of every node, every etcd member and the coordinator. Return
    the authority; its key is not written, so no certificate can be added later without it.

    :param nodes: the agents' IP addresses by node name.
    :param etcd: the etcd members' IP addresses by name.
    :param clients: the common names of further clients, which get such files too.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority = CertificateAuthority.create(cluster)
    write_private(folder / "ca.pem", authority.certificate_pem)
    pairs = {"coordinator": authority.coordinator()}
    pairs |= {name: authority.node(name, address) for name, address in nodes.items()}
    pairs |= {name: authority.etcd_member(name, address) for name, address in (etcd or {}).items()}
    pairs |= {name: authority.client(name) for name in clients}
    for name, pair in pairs.items():
        pair.write(folder / f"{name}.pem", folder / f"{name}.key")
    return authority
