"""`cw-snapshot repo`: the group of commands that create and maintain repositories."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.groups import LazyGroup

REPO_COMMANDS = {
    "init": "create an empty repository",
    "key": "list, add and remove the keys of an encrypted repository",
    "stats": "show the repository's size and space savings",
    "verify": "check that all snapshots can be read back",
    "prune": "apply retention rules and free unused data",
    "copy": "copy snapshots into another repository",
    "diff": "show what changed between two snapshots",
    "export": "write a snapshot as plain criu images",
    "upgrade": "make the repository large, in place",
    "repair-index": "rebuild the repository's index of chunks",
}


@click.group("repo", cls=LazyGroup, sections={"Commands": REPO_COMMANDS}, prefix="repo_")
def repo_command() -> None:
    """Create and maintain repositories."""
