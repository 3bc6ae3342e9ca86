"""`cw-snapshot policy`: commands that work with a policy file."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.groups import LazyGroup

POLICY_COMMANDS = {
    "check": "check a policy file",
    "explain": "show how a policy file applies to the running jobs",
    "run": "take snapshots and heal jobs according to a policy file",
}


@click.group("policy", cls=LazyGroup, sections={"Commands": POLICY_COMMANDS}, prefix="policy_")
def policy_command() -> None:
    """Take snapshots on a schedule, and heal jobs when nodes fail.

    See docs/guides/policies.md for a starter file.
    """
