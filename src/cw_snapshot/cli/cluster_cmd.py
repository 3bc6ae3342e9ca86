"""`cw-snapshot cluster`: commands that set up and maintain a cluster."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.groups import LazyGroup

CLUSTER_COMMANDS = {
    "status": "show nodes, spares, jobs at risk, and what is down",
    "protection": "turn the protection of all unchanged jobs off or on",
    "savings": "add up the failures survived and the GPU-hours saved",
    "init": "create a cluster's certificate authority",
    "issue": "issue or renew the nodes' certificates",
    "write": "write the cluster file",
    "plugin": "build the plugin that protects unchanged Slurm jobs",
    "rotate": "replace the authority and all certificates",
    "check": "check a cluster file",
    "nodes": "list the nodes, their jobs, and which are spares, drained or off",
    "drain": "take nodes out of service",
    "resume": "put repaired nodes back in service",
    "publish": "write the cluster file's nodes and spares to the cluster store",
    "import": "move this machine's records into the cluster store",
    "export": "copy the cluster store's records to this machine",
}


@click.group("cluster", cls=LazyGroup, sections={"Commands": CLUSTER_COMMANDS}, prefix="cluster_")
def cluster_command() -> None:
    """Set up and maintain a cluster. See docs/guides/cluster.md."""
