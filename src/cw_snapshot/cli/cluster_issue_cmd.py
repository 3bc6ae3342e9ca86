"""`cw-snapshot cluster issue`: issue or renew the files of nodes, etcd members and the coordinator."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from shlex import quote

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, settings_options
from cw_snapshot.cli.base.setup_options import (
    CERTIFICATE_DAYS,
    DAYS,
    Step,
    command_line,
    copy_command,
    folder_option,
    for_each,
    host_options,
    named_hosts,
    report,
)
from cw_snapshot.errors import ExitCode, UsageError


@command(
    "issue",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    meanings={
        ExitCode.REFUSED: "Slurm did not list its nodes",
        ExitCode.NOT_FOUND: "there is no certificate authority",
    },
)
@settings_options()
@folder_option
@host_options
@click.option("--etcd", metavar="HOSTS", help="Also issue certificates for these etcd members.")
@click.option("--all", "everybody", is_flag=True, help="Renew all certificates that were issued before.")
@click.option(
    "--days",
    type=DAYS,
    default=CERTIFICATE_DAYS,
    metavar="N",
    help="How many days the certificates are valid (default: 365).",
)
def issue_command(
    context: CommandContext,
    folder: Path,
    slurm: bool,
    partition: str | None,
    exclude: str | None,
    port: int | None,
    hosts: tuple[str, ...],
    etcd: str | None,
    everybody: bool,
    days: int,
) -> None:
    """Issue or renew the certificates of the nodes HOSTS and of the coordinator.

    Each node gets a folder DIR/nodes/NAME with the files that its systemd unit expects in /etc/cw-snapshot. A
    renewal keeps the key. A node's address is looked up by name, unless you give the address.

    \b
    cw-snapshot cluster issue 'gpu[001-128]'
    cw-snapshot cluster issue 'gpu[1-8]=10.0.0.[11-18]' --etcd 'admin[1-3]'
    cw-snapshot cluster issue --partition train
    cw-snapshot cluster issue --all
    """
    with heavy_imports():
        from cw_snapshot.coordinator.admin.setup.folder import SetupFolder
        from cw_snapshot.coordinator.admin.setup.hosts import parse_hosts, resolve
        from cw_snapshot.coordinator.schedulers.host_lists import compress

    setup = SetupFolder(folder)
    with setup.locked():
        nodes_before = setup.nodes()
        members_before = setup.etcd_members()
        nodes = setup.endpoints(
            named_hosts(hosts, slurm, partition, exclude, nodes_before if everybody else ()), port
        )
        etcd_hosts = dict.fromkeys(members_before if everybody else (), "") | parse_hosts([etcd or ""])
        members = resolve(etcd_hosts, members_before)
        has_hosts = nodes or members
        if not has_hosts and not everybody:
            raise UsageError(what="name the nodes, or give --slurm, --partition, --etcd or --all")
        expiry = setup.issue(nodes, members, timedelta(days=days))

    # A node whose address or port has changed counts as new, so its agent is restarted too.
    new = [node for node, endpoint in nodes.items() if nodes_before.get(node) != endpoint]
    renewed = [node for node in nodes if nodes_before.get(node) == nodes[node]]
    steps = _copy_steps(folder, new, renewed, len({*nodes_before, *nodes}))
    if members:
        what = "copy the etcd members' files, and start them as docs/guides/etcd.md says"
        steps.append((what, [copy_command(folder, "etcd", members)]))
    addresses_changed = new or members.items() - members_before.items()
    if addresses_changed or not setup.cluster_file.exists():
        option = f" --etcd {quote(compress({**members_before, **members}))}" if members else ""
        steps.append(("write the cluster file", [command_line(f"write{option}", folder)]))
    else:
        steps.append(("copy coordinator.pem to the other machines that run commands, if there are any", []))

    recipients = [f"{len(nodes)} node(s)"]
    if members:
        recipients.append(f"{len(members)} etcd member(s)")
    summary = (
        f"Issued the files of {', '.join(recipients)} and the coordinator in {folder}, "
        f"valid until {expiry:%Y-%m-%d}."
    )
    document = {"folder": str(folder), "nodes": nodes, "etcd": members, "expires": expiry.isoformat()}
    report(context, "cluster-issue", document, summary, steps)


def _copy_steps(folder: Path, new: list[str], renewed: list[str], count: int) -> list[Step]:
    """Return the steps that bring the nodes their files.

    :param count: how many nodes the folder has. A command for all of them needs no list.
    """
    steps: list[Step] = []
    if new:
        hosts = None if len(new) == count else new
        start = for_each(
            folder,
            "nodes",
            hosts,
            "ssh {} 'systemctl enable cw-snapshot-agent; systemctl restart cw-snapshot-agent'",
        )
        steps.append(
            (
                "copy the nodes' files, and start the agents",
                [copy_command(folder, "nodes", hosts, new=True), start],
            )
        )
    if renewed:
        copy = copy_command(folder, "nodes", None if len(renewed) == count else renewed)
        steps.append(("copy the renewed files, which the agents reload by themselves", [copy]))
    return steps
