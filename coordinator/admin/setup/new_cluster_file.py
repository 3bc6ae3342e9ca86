"""Writing the cluster file (`cluster write`)."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from cw_snapshot._certificates import write_private
from cw_snapshot.coordinator.config.cluster_file import (
    SCHEMA,
    STORE_SCHEMA,
    ClusterFile,
    ClusterFileError,
    names_in,
)
from cw_snapshot.coordinator.config.input_files import read_cluster_file
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.errors import CwError, ExitCode


class NodesLeftOutError(CwError):
    """{path} has nodes that you have not named: {nodes}. Nothing was written.

    Fix: name all nodes of the cluster. To remove these from the file, add --force.
    """

    code = "nodes-left-out"
    exit_code = ExitCode.REFUSED


class ClusterFileNotWrittenError(CwError):
    """The cluster file {path} was not written, because the new content has the listed mistakes.

    Fix: correct the hosts and options that you gave. If a mistake comes from the existing cluster file,
    correct that file. Then repeat the command.
    """

    code = "cluster-file-not-written"
    exit_code = ExitCode.USAGE


def write_cluster_file(
    path: Path,
    nodes: Mapping[str, str],
    *,
    spares: Sequence[str] | None,
    witnesses: Sequence[str] | None,
    etcd: Sequence[str],
    force: bool,
) -> ClusterFile:
    """Write a cluster file with these nodes. Of an existing file, whatever is not given stays.

    :param etcd: HOST:PORT of its members.
    :param force: nodes of the existing file may be left out.
    :raises ClusterFileError: the existing file can't be used.
    :raises ClusterFileNotWrittenError: the new one would have a mistake.
    """
    document: dict[str, Any] = {
        "schema": SCHEMA,
        "authority": "ca.pem",
        "certificate": "coordinator.pem",
        "key": "coordinator.key",
    }
    old_nodes: Mapping[str, str] = {}
    if path.exists():
        old_nodes = ClusterFile.load(path).nodes
        document = read_cluster_file(path)
    removed_nodes = old_nodes.keys() - nodes.keys()
    if removed_nodes and not force:
        raise NodesLeftOutError(path=path, nodes=compress(removed_nodes))

    # The order stays, since the choice of witnesses depends on it.
    document["nodes"] = {name: nodes[name] for name in (*old_nodes, *nodes) if name in nodes}
    for key, new_entries in (("spares", spares), ("witnesses", witnesses)):
        if new_entries is not None:
            document[key] = list(new_entries)
        elif isinstance(document.get(key), list):
            remaining_entries: list[object] = []
            for entry in document[key]:
                remaining_entries += _without(entry, removed_nodes, old_nodes)
            document[key] = remaining_entries
    if etcd:
        old_etcd = document.get("store", {}).get("etcd", {})
        new_etcd = {"prefix": "/cw-snapshot", **old_etcd, "endpoints": etcd}
        document |= {"schema": STORE_SCHEMA, "store": {"etcd": new_etcd}}

    content = json.dumps(document, indent=1).encode() + b"\n"
    try:
        cluster_file = ClusterFile.parse(content, path)
        if cluster_file.warnings:
            raise ClusterFileError.listing(path, cluster_file.warnings)
    except ClusterFileError as error:
        raise ClusterFileNotWrittenError(path=path, evidence=error.evidence) from error
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    write_private(path.resolve(), content, durable=True)
    return cluster_file


def _without(entry: object, removed_nodes: Collection[str], nodes: Collection[str]) -> Sequence[object]:
    """Return an entry of `spares` or `witnesses` without the removed nodes, as a list of entries.

    A range that loses no node stays as it was written.
    """
    try:
        names = names_in(entry, nodes)
    except ValueError:  # the check of the new file reports it
        return [entry]
    remaining = [name for name in names if not (isinstance(name, str) and name in removed_nodes)]
    return [entry] if len(remaining) == len(names) else remaining
