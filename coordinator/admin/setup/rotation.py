"""Replacing a cluster's authority in three steps, between which the operator copies files to the nodes.

    begin    creates the next certificate authority, which is trusted but signs nothing yet
    switch   makes it the current one, and issues all certificates anew; the previous one is still trusted
    finish   stops trusting the previous one

A step that comes too early would cut this machine off from some nodes. So the second and the third first try
a handshake with every agent and etcd member, with the credentials that the step will leave us with.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import grpc

from cw_snapshot._certificates import KeyPair
from cw_snapshot.coordinator.admin.setup.folder import CURRENT, NEXT, PREVIOUS, SetupFolder
from cw_snapshot.coordinator.admin.setup.hosts import split_port
from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.config.cluster_file import ClusterFile, EtcdConfig
from cw_snapshot.coordinator.config.input_files import first_errors
from cw_snapshot.coordinator.diagnostics import node_checkups
from cw_snapshot.coordinator.protocol.tls import CertificateError, read_pem
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.errors import CwError, ExitCode


class RotationOrderError(CwError):
    """This step of the authority's rotation is out of order: {why}. Nothing was changed.

    Fix: run `cw-snapshot cluster rotate` with the step `{step}`.
    """

    code = "rotation-order"
    exit_code = ExitCode.REFUSED


class RotationEarlyError(CwError):
    """Some hosts {lack}. After this step of the rotation, this machine could no longer connect to those
    hosts. Nothing was changed.

    Fix: copy the new certificate files to the listed hosts, with the commands that the previous step printed.
    Then restart the etcd members. To skip hosts that are down, add --force, and give those hosts the new
    files before they rejoin.
    """

    code = "rotation-early"
    exit_code = ExitCode.REFUSED


def begin(folder: SetupFolder, valid: timedelta) -> None:
    """Create the next authority, and trust it beside the current one."""
    if not folder.has(NEXT):
        if folder.has(PREVIOUS):
            raise RotationOrderError(why="the last rotation is not finished", step="finish")
        folder.create_authority(NEXT, valid)
    folder.publish_authorities()


def switch(folder: SetupFolder, valid: timedelta, cluster_file: Path | None) -> None:
    """Let the next authority sign, and give everybody a new key and certificate.

    :param cluster_file: its hosts must accept the next authority; None to ask nobody.
    """
    if folder.has(NEXT):
        if cluster_file:
            trusted = read_pem(folder.path / "ca.pem")
            client_pair = folder.authority(NEXT).coordinator()
            _require_handshakes(
                folder, cluster_file, trusted, client_pair, "don't trust the new authority yet"
            )
        folder.promote_next()
    elif not folder.has(PREVIOUS):
        raise RotationOrderError(why="no rotation has begun", step="begin")
    # The empty endpoints leave each node's address as it is.
    folder.issue(dict.fromkeys(folder.nodes(), ""), folder.etcd_members(), valid)


def finish(folder: SetupFolder, cluster_file: Path | None) -> None:
    """Stop trusting the previous authority.

    :param cluster_file: its hosts must show a certificate of the new authority; None to ask nobody.
    """
    if folder.has(NEXT) or folder.outdated():
        raise RotationOrderError(why="not all certificates are signed by the new authority", step="switch")
    if cluster_file:
        new_authority = folder.authority(CURRENT)
        lack = "have no certificate of the new authority yet"
        _require_handshakes(
            folder, cluster_file, new_authority.certificate_pem, new_authority.coordinator(), lack
        )
    if folder.has(PREVIOUS):
        folder.retire_previous()
    folder.publish_authorities()


def _require_handshakes(
    folder: SetupFolder, path: Path, trusted: bytes, client_pair: KeyPair, lack: str
) -> None:
    """Try a TLS handshake with each host of the cluster file at `path`.

    :param trusted: the certificates of the authorities that we trust in the handshake.
    :param lack: what the error says of the hosts that fail.
    :raises RotationEarlyError: a handshake has failed.
    """
    file = ClusterFile.load(path)
    # Asking an agent for its certificates makes it reload them at once. We can't ask if ours has expired.
    with suppress(CertificateError):
        node_checkups.certificates_of(Cluster.load(path))

    hosts = {node: (node, address) for node, address in file.nodes.items()}
    our_authority = folder.path / "ca.pem"
    # An etcd with an authority of its own is not affected by the rotation.
    if isinstance(file.store, EtcdConfig) and file.store.authority.resolve() == our_authority.resolve():
        for endpoint in file.store.endpoints:
            host_name, _ = split_port(endpoint)
            hosts[f"etcd at {endpoint}"] = (host_name, endpoint)

    credentials = grpc.ssl_channel_credentials(trusted, client_pair.key_pem, client_pair.certificate_pem)
    nodes_by_reason: dict[str, list[str]] = {}
    evidence = []
    for host, answer in node_checkups.describe_with(credentials, hosts).items():
        if not isinstance(answer, NodeUnreachableError):
            continue  # any answer proves the handshake, even etcd's error that it has no such method
        if host in file.nodes:
            nodes_by_reason.setdefault(answer.fields["why"], []).append(host)
        else:
            evidence.append(f"{host}: {answer.fields['why']}")
    evidence += [f"{compress(nodes)}: {why}" for why, nodes in nodes_by_reason.items()]
    if evidence:
        raise RotationEarlyError(lack=lack, evidence=first_errors(evidence))
