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
    before: Mapping[str, str] = {}
    if path.exists():
        before = ClusterFile.load(path).nodes
        document = read_cluster_file(path)
    gone = before.keys() - nodes.keys()
    if gone and not force:
        raise NodesLeftOutError(path=path, nodes=compress(gone))
    # The order stays, since the choice of witnesses depends on it.
    document["nodes"] = {name: nodes[name] for name in (*before, *nodes) if name in nodes}
    for key, given in (("spares", spares), ("witnesses", witnesses)):
        if given is not None:
            document[key] = list(given)
        elif isinstance(document.get(key), list):
            document[key] = [kept for entry in document[key] for kept in _without(entry, gone, before)]
    if etcd:
        members = {"prefix": "/cw-snapshot", **document.get("store", {}).get("etcd", {}), "endpoints": etcd}
        document |= {"schema": STORE_SCHEMA, "store": {"etcd": members}}
    data = json.dumps(document, indent=1).encode() + b"\n"
    try:
        written = ClusterFile.parse(data, path)
        if written.warnings:
            raise ClusterFileError.listing(path, written.warnings)
    except ClusterFileError as error:
        raise ClusterFileNotWrittenError(path=path, evidence=error.evidence) from error
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    write_private(path.resolve(), data, durable=True)
    return written


def _without(entry: object, gone: Collection[str], nodes: Collection[str]) -> Sequence[object]:
    """Return what is left of an entry of a list without the nodes that are `gone`. A range that loses no node
    stays as it was written.
    """
    try:
        names = names_in(entry, nodes)
    except ValueError:  # the check of the new file reports it
        return [entry]
    left = [name for name in names if not (isinstance(name, str) and name in gone)]
    return [entry] if len(left) == len(names) else left
