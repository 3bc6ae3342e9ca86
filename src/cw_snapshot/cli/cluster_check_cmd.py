"""`cw-snapshot cluster check`: check a cluster file."""

from __future__ import annotations

from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, settings_options
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.errors import ExitCode


@command("check", meanings={ExitCode.USAGE: "the file has errors, or wrong usage"})
@settings_options("cluster")
@click.argument("file", type=GivenPath(), required=False)
def check_command(context: CommandContext, file: Path | None) -> None:
    """Check the cluster FILE (default: the configured one) and report every error with its key.

    Mistakes that other commands only warn about are errors here: unknown and repeated keys, repeated
    addresses, spares that are not among the nodes. The TLS files are checked too. This command contacts no
    node; use `doctor` to check the nodes.

    \b
    cw-snapshot cluster check /etc/cw-snapshot/cluster.json
    """
    with heavy_imports():
        from cw_snapshot.coordinator.cluster.agents import NoClusterError
        from cw_snapshot.coordinator.config.cluster_file import EtcdConfig
        from cw_snapshot.coordinator.diagnostics.cluster_file_check import check_cluster_file

    path = file or context.settings.cluster
    if path is None:
        raise NoClusterError()
    cluster_file = check_cluster_file(path)
    store = None
    if cluster_file.store:
        store = "etcd" if isinstance(cluster_file.store, EtcdConfig) else "kubernetes"
    spares = "any idle node" if cluster_file.spares is None else len(cluster_file.spares)
    context.emit(
        "cluster-check",
        {
            "file": str(path),
            "nodes": list(cluster_file.nodes),
            "spares": None if cluster_file.spares is None else list(cluster_file.spares),
            "store": store,
        },
        lambda: click.echo(
            f"{path} is valid: nodes: {len(cluster_file.nodes)}; spares: {spares}; "
            f"store: {store or 'the state directory'}"
        ),
    )
