"""`cw-snapshot cluster nodes`: list the nodes, and which are spares, drained or off."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.tables import print_table

if TYPE_CHECKING:
    from cw_snapshot.coordinator.schedulers.membership import Membership


def open_membership(context: CommandContext, nodes: Sequence[str] = ()) -> Membership:
    """Return the cluster's nodes and their states, for root.

    :raises NoClusterError, NodeUnknownError: there is no cluster file, or it lacks one of `nodes`.
    """
    from cw_snapshot.coordinator.schedulers.membership import Membership

    cluster = context.cluster()
    for node in nodes:
        cluster.address(node)
    context.store()
    return Membership.of(context.settings)


@command("nodes")
@settings_options("cluster")
def nodes_command(context: CommandContext) -> None:
    """List the cluster's nodes, and which of them are spares, drained or off.

    No agent is asked, so a node that is in service may still be busy or silent. Slurm's own node states are
    not shown.
    """
    listing = open_membership(context).listing()
    for problem in listing.problems:
        note(f"warning: {problem}")
    rows = [
        (
            one.node,
            one.address,
            "-" if not one.spare else "if idle" if listing.any_spare else "yes",
            ", ".join(word for word, on in (("off", one.off), ("drained", one.drained)) if on)
            or "in service",
            one.reason or (f"about to get {one.held_by}" if one.held_by else "-"),
        )
        for one in listing.nodes
    ]
    context.answer(
        "cluster-nodes",
        asdict(listing),
        lambda: print_table(("NODE", "ADDRESS", "SPARE", "STATE", "WHY"), rows),
    )
