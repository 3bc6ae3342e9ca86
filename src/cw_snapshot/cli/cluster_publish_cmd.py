"""`cw-snapshot cluster publish`: make this machine's nodes and spares those of the whole cluster."""

from __future__ import annotations

from contextlib import suppress

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.tables import printable
from cw_snapshot.cli.cluster_nodes_cmd import open_membership
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import ExitCode, UsageError


@command(
    "publish",
    ExitCode.REFUSED,
    ExitCode.UNREACHABLE,
    meanings={ExitCode.REFUSED: "another machine has published at the same moment"},
)
@settings_options("cluster")
def publish_command(context: CommandContext) -> None:
    """Write the nodes and spares of this machine's cluster file to the cluster store.

    All machines choose spares from the published list, and warn if their own file differs. Run this command
    after you have changed `nodes` or `spares`, and copy the file to the other machines.

    \b
    cw-snapshot cluster publish
    """
    from cw_snapshot.coordinator.records import audit

    membership = open_membership(context)
    if not membership.shared:
        raise UsageError(
            what=(
                "the cluster file has no `store` key, so there is nothing to publish: commands use the "
                "file's nodes and spares directly"
            )
        )
    local_list = membership.own
    previous_list = None
    with audit.action(context.settings, "publish"):
        with suppress(StateDamagedError):
            previous_list = membership.published()
        membership.publish()
    changes = previous_list.changes_to(local_list) if previous_list else []
    lines = [f"published {len(local_list.nodes)} node(s) in {membership.store.name}"]
    lines += [printable(f"  the list now {change}") for change in merge_lines(changes)]
    document = {"nodes": list(local_list.nodes), "spares": local_list.spares, "changes": changes}
    context.emit("cluster-publish", document, lambda: click.echo("\n".join(lines)))
