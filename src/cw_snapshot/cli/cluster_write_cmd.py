"""`cw-snapshot cluster write`: write the cluster file."""

from __future__ import annotations

from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, settings_options
from cw_snapshot.cli.base.setup_options import (
    PORT,
    Step,
    command_line,
    folder_option,
    host_options,
    named_hosts,
    report,
)
from cw_snapshot.errors import ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.admin.setup.folder import SetupFolder
    from cw_snapshot.coordinator.config.cluster_file import ClusterFile


@command(
    "write",
    ExitCode.REFUSED,
    meanings={ExitCode.REFUSED: "the file would lose nodes, or Slurm did not list its nodes"},
)
@settings_options()
@folder_option
@host_options
@click.option(
    "--spares", metavar="HOSTS", help="The only nodes that may replace other nodes (default: any idle node)."
)
@click.option(
    "--witnesses",
    metavar="HOSTS",
    help="The witnesses: the nodes whose agents renew job leases (default: chosen automatically).",
)
@click.option(
    "--etcd", metavar="HOSTS", help="Keep the cluster's state in the etcd cluster that has these members."
)
@click.option(
    "--etcd-port",
    type=PORT,
    default=2379,
    metavar="PORT",
    help="The client port of the etcd members (default: 2379).",
)
@click.option(
    "--force",
    is_flag=True,
    help="In an existing cluster file, remove the nodes that this command does not name.",
)
def write_command(
    context: CommandContext,
    folder: Path,
    slurm: bool,
    partition: str | None,
    exclude: str | None,
    port: int | None,
    hosts: tuple[str, ...],
    spares: str | None,
    witnesses: str | None,
    etcd: str | None,
    etcd_port: int,
    force: bool,
) -> None:
    """Write the cluster file, DIR/cluster.json, with the nodes HOSTS.

    Without HOSTS, --slurm or --partition, the file lists all nodes that `cluster issue` has issued files for.
    An existing file keeps the values that you don't give.

    \b
    cw-snapshot cluster write --spares 'gpu[127-128]'
    cw-snapshot cluster write --partition train --etcd 'admin[1-3]'
    """
    with heavy_imports():
        from cw_snapshot.coordinator.admin.setup.folder import SetupFolder
        from cw_snapshot.coordinator.admin.setup.hosts import parse_hosts, resolve, with_port
        from cw_snapshot.coordinator.admin.setup.new_cluster_file import write_cluster_file
        from cw_snapshot.coordinator.config.cluster_file import ClusterFile
        from cw_snapshot.coordinator.schedulers.host_lists import compress

    setup = SetupFolder(folder)
    issued = setup.nodes()
    path = setup.cluster_file
    nodes_are_named = hosts or slurm or partition
    addresses = named_hosts(hosts, slurm, partition, exclude, () if nodes_are_named else issued)
    spare_hosts = parse_hosts([spares or ""])
    # A spare that is not among the nodes is added to them, if its address is known.
    for name, address in spare_hosts.items():
        has_address = address or name in issued
        if name not in addresses and has_address:
            addresses[name] = address
    if not addresses:
        raise UsageError(what=f"name the nodes, or give --slurm: no node's files were issued in {folder}")
    members = resolve(parse_hosts([etcd or ""]), setup.etcd_members())
    old_file = ClusterFile.load(path) if path.exists() else None
    file = write_cluster_file(
        path,
        setup.endpoints(addresses, port),
        spares=None if spares is None else list(spare_hosts),
        witnesses=None if witnesses is None else list(parse_hosts([witnesses])),
        etcd=[with_port(address, etcd_port) for address in members.values()],
        force=force,
    )

    steps = _next_steps(context, setup, folder, old_file, file)
    spares_text = "any idle node" if file.spares is None else compress(file.spares) or "none"
    summary = f"Wrote {path}: nodes: {compress(file.nodes)}; spares: {spares_text}."
    document = {"file": str(path), "nodes": file.nodes, "spares": file.spares}
    report(context, "cluster-write", document, summary, steps)


def _next_steps(
    context: CommandContext, setup: SetupFolder, folder: Path, old_file: ClusterFile | None, file: ClusterFile
) -> list[Step]:
    from cw_snapshot.coordinator.schedulers.host_lists import compress

    issued = setup.nodes()
    path = setup.cluster_file
    steps: list[Step] = []
    uncertified = [node for node, endpoint in file.nodes.items() if issued.get(node) != endpoint]
    if uncertified and setup.has_authority:
        what = f"issue the files of {compress(uncertified)}, which have no certificates for these addresses"
        steps.append((f"{what}, with `{command_line('issue', folder)}`", []))
    if context.settings.cluster != path:
        steps.append(
            (
                "name the cluster file in this variable, or as `cluster:` in config.yaml",
                [f"export CW_SNAPSHOT_CLUSTER={quote(str(path))}"],
            )
        )
    had_store = old_file and old_file.store
    nodes_changed = old_file and (old_file.nodes, old_file.spares) != (file.nodes, file.spares)
    if had_store and nodes_changed:
        what = (
            "copy the cluster file to the other machines that run commands, and publish it to the "
            "cluster store"
        )
        steps.append((what, ["cw-snapshot cluster publish"]))
    store_is_new = file.store and not had_store
    if old_file and store_is_new:
        steps.append(("move the jobs' records into etcd, as docs/guides/cluster-store.md says", []))
    steps.append(("check the cluster", ["cw-snapshot doctor"]))
    return steps
