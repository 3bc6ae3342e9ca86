"""`cw-snapshot network disable` and `enable`: take a NIC out of use, and give it back.

Disabling does not take the link down: it asks our net plugin for NCCL to move its connections to other NICs.
The node answers with the NIC's `users`, the processes that still use it. Each has a `cause`, a key of
`_CAUSES`. The causes that begin with `other` are uses outside our plugin.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.parameters import parse_seconds
from cw_snapshot.cli.base.tables import printable
from cw_snapshot.coordinator.records.directory import require_root
from cw_snapshot.errors import ExitCode

if TYPE_CHECKING:
    from cw_snapshot.coordinator.protocol.messages.topics import NicUseAnswer, NicUserJson

_POLL_SECONDS = 0.2
_MEANINGS = {
    ExitCode.REFUSED: "the node's agent has another version, or its kernel is too old",
    ExitCode.ABORTED: "the agent does not answer",
    ExitCode.NOT_FOUND: "no such node or NIC",
}
_CAUSES = {
    "no-other-path": "has {connections} that found no other working NIC; repair or enable one",
    "silent": "does not answer, and may still use the NIC; the process leaves the NIC when it runs again",
    "unaware": (
        "has a plugin that ignores `network disable`, probably of an older release; "
        "restart or migrate the job"
    ),
    "other-rdma": "has the device open without our plugin's RDMA transport; migrate or stop the job",
    "other-tcp": (
        "has {connections} over TCP on this NIC, outside our plugin; these connections "
        "stall while the link is down"
    ),
}
_node_option = click.option(
    "--node", metavar="NAME", help="The cluster node that has the NIC (default: this machine)."
)


@command(
    "disable",
    *_MEANINGS,
    ExitCode.WARNINGS,
    meanings={
        **_MEANINGS,
        ExitCode.OK: "no job uses the NIC any more",
        ExitCode.WARNINGS: "the NIC is disabled, but the listed processes still use it",
    },
)
@settings_options("cluster")
@_node_option
@click.option(
    "--within",
    type=parse_seconds,
    metavar="DURATION",
    default="10s",
    help="How long to wait for connections to leave the NIC (default: 10s).",
)
@click.argument("nic")
def disable_command(context: CommandContext, node: str | None, within: float, nic: str) -> int:
    """Move the net plugin's traffic off NIC, for all jobs of a node, and wait until the NIC is unused.

    NIC is an RDMA port (mlx5_0, mlx5_0:2) or a network interface (eth1). Nothing is lost: a connection
    without another working NIC stays on NIC, and the output names its process. The NIC stays disabled,
    including for jobs that start later, until `network enable` or a reboot.

    \b
    cw-snapshot network disable mlx5_0 --node n1
    """
    with _nic_control(context, "nic-disable", node, nic) as set_disabled:
        nic_use = set_disabled(True)
        deadline = time.monotonic() + within
        while nic_use["users"]:
            time.sleep(_POLL_SECONDS)
            previous_users = nic_use["users"]
            nic_use = set_disabled(None)  # only look
            # Only our plugin leaves a NIC by itself, so it is of no use to wait for other users.
            settled = previous_users == nic_use["users"] and all(
                user["cause"].startswith("other") for user in previous_users
            )
            if settled or time.monotonic() > deadline:
                break
    users = nic_use["users"]
    state = "disabled, but STILL IN USE:" if users else "disabled, and no job uses it"
    _emit(context, "network-disable", node, nic_use, [state, *map(_user_line, users)])
    if users:
        node_option = f" --node {node}" if node else ""
        note(f"the NIC stays disabled until `cw-snapshot network enable {nic}{node_option}`")
    return int(ExitCode.WARNINGS if users else ExitCode.OK)


@command("enable", *_MEANINGS, meanings=_MEANINGS)
@settings_options("cluster")
@_node_option
@click.argument("nic")
def enable_command(context: CommandContext, node: str | None, nic: str) -> None:
    """Put NIC back in use after `network disable`. Connections return to the NIC once it works.

    \b
    cw-snapshot network enable mlx5_0 --node n1
    """
    with _nic_control(context, "nic-enable", node, nic) as set_disabled:
        nic_use = set_disabled(False)
    _emit(context, "network-enable", node, nic_use, ["enabled"])


@contextmanager
def _nic_control(
    context: CommandContext, action: str, node: str | None, nic: str
) -> Iterator[Callable[[bool | None], NicUseAnswer]]:
    """Yield a function that disables or enables the NIC, or with None only looks at it."""
    from cw_snapshot.coordinator.protocol import deadlines
    from cw_snapshot.coordinator.protocol.messages import topics
    from cw_snapshot.coordinator.records import audit

    require_root()
    with audit.action(context.settings, action, nic=nic, nodes=[node] if node else []):
        if node is None:
            from cw_snapshot.coordinator.node.monitoring import nic_maintenance

            yield partial(nic_maintenance.look, context.settings.state_dir, nic)
        else:
            with context.cluster().connect([node]) as clients:
                yield lambda disable: clients[node].ask(
                    topics.NIC_USE, topics.NicUseQuestion(nic=nic, disable=disable), deadlines.NIC_USE
                )


def _user_line(user: NicUserJson) -> str:
    who = f"process {user['pid']}" + (f" of job {user['job']}" if user["job"] else "")
    connections = f"{user['count']} connection{'' if user['count'] == 1 else 's'}"
    return f"  {who} {_CAUSES.get(user['cause'], 'uses it').format(connections=connections)}"


def _emit(
    context: CommandContext, schema: str, node: str | None, nic_use: NicUseAnswer, lines: list[str]
) -> None:
    """Print the result. The first of `lines` is the NIC's state, which gets the NIC's names put before it."""
    nic, *other_names = nic_use["names"]
    if other_names:
        nic += f" ({', '.join(other_names)})"
    if node:
        nic += f" of {node}"
    lines[0] = f"{nic} is {lines[0]}"
    others = [name for name in nic_use["disabled"] if name not in nic_use["names"]]
    if others:
        lines.append(f"other disabled NICs on that node: {', '.join(others)}")
    context.emit(schema, {"node": node, **nic_use}, lambda: click.echo("\n".join(map(printable, lines))))
