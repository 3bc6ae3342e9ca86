"""`cw-snapshot checkpoint`: the group of commands that move checkpoints out of and into a repository."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.groups import LazyGroup

CHECKPOINT_COMMANDS = {
    "export": "write a checkpoint for dcp.load, torch.load or from_pretrained",
    "import": "store a DCP folder, a torch.save file or a model's folder",
}


@click.group("checkpoint", cls=LazyGroup, sections={"Commands": CHECKPOINT_COMMANDS}, prefix="checkpoint_")
def checkpoint_command() -> None:
    """Export and import the checkpoints that a training job saves. To snapshot a running job, use `take`."""
