"""The strict check of a cluster file, for `cluster check`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from cw_snapshot.coordinator.config.cluster_file import (
    ClusterFile,
    ClusterFileError,
    ClusterFileParser,
    EtcdConfig,
)
from cw_snapshot.coordinator.config.input_files import KEY
from cw_snapshot.coordinator.host.trusted_paths import UntrustedPathError, check_file
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.errors import CwError


def check_cluster_file(path: Path) -> ClusterFile:
    """Read a cluster file and the TLS files that it names, and accept no mistake. No node is called.

    :raises ClusterFileError: lists all errors, also those that other commands only warn of.
    """
    parser = ClusterFileParser(path)
    file = parser.parse()
    mistakes = [*parser.errors, *parser.warnings]
    try:
        check_file(path)
    except UntrustedPathError as error:
        mistakes.append(error.message)
    node_states = file.node_states
    is_no_folder = node_states and node_states.exists() and not node_states.is_dir()
    if is_no_folder:
        mistakes.append(f"node_states: {file.node_states} is not a folder")
    unreadable = list(_unreadable(parser.tls_files))
    mistakes += unreadable or _unusable(file, set(parser.tls_files.values()))
    if mistakes:
        raise ClusterFileError.listing(path, list(dict.fromkeys(mistakes)))
    return file


def _unreadable(files: Mapping[str, Path]) -> Iterator[str]:
    for key, path in files.items():
        try:
            KEY.read(path)
        except OSError as error:
            yield f"{key}: {path}: {error.strerror}"


def _unusable(file: ClusterFile, readable: set[Path]) -> Iterator[str]:
    """Yield why the certificates can't be used, such as an expired one, or a key that does not match."""
    # The connections to the agents and to etcd each have their own TLS files.
    owners = (file, file.store) if isinstance(file.store, EtcdConfig) else (file,)
    for owner in owners:
        paths = (owner.authority, owner.certificate, owner.key)
        try:
            if readable.issuperset(paths):
                TlsIdentity(*paths).check()
        except CwError as error:
            yield error.message
