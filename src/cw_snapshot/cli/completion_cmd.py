"""`cw-snapshot completion`: print a shell's completion script."""

from __future__ import annotations

import json
from pathlib import Path

import click

from cw_snapshot.cli.base.command import command

SHELLS = {
    "bash": "bash-completion/completions/cw-snapshot",
    "zsh": "zsh/site-functions/_cw-snapshot",
    "fish": "fish/vendor_completions.d/cw-snapshot.fish",
}
"""Where each shell looks for its script, below a folder like /usr/share."""


def script(shell: str) -> str:
    return (Path(__file__).with_name("shells") / f"completion.{shell}").read_text()


# Reads no settings: it runs whenever a shell starts.
@command("completion")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")
@click.argument("shell", type=click.Choice(list(SHELLS)))
def completion_command(as_json: bool, shell: str) -> None:
    """Print the script that completes commands, options, jobs and snapshots in a shell.

    Completion reads only local files, and gives up after 2 s. Completing jobs needs a root shell. Snapshot
    names, and snapshots in S3, come from this machine's last 200 operations, and may have been deleted since.

    The packages install the script. Otherwise add one of these lines to your shell's startup file:

    \b
    source <(cw-snapshot completion bash)
    source <(cw-snapshot completion zsh)    # after compinit
    cw-snapshot completion fish | source
    """
    text = script(shell).rstrip()
    click.echo(json.dumps({"schema": "cw-snapshot/completion/1", "script": text}) if as_json else text)
