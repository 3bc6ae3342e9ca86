"""`cw-snapshot checkpoint import`: store another tool's checkpoint in the repository."""

from __future__ import annotations

from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, absolute, command, note, settings_options
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.cli.base.progress import TerminalProgress
from cw_snapshot.cli.base.tables import printable
from cw_snapshot.coordinator.host.signals import interruptible
from cw_snapshot.coordinator.records import audit
from cw_snapshot.errors import ExitCode

_MEANINGS = {
    ExitCode.REFUSED: "PATH has an unknown format, or entries that only their own code could read",
    ExitCode.INTEGRITY: "PATH is damaged or truncated",
}


@command("import", *_MEANINGS, ExitCode.UNREACHABLE, meanings=_MEANINGS)
@settings_options("repository")
@click.option("--label", metavar="LABEL", help="The checkpoint's label (default: the last part of PATH).")
@click.option("--skip-unsupported", is_flag=True, help="Leave out and list entries of unknown classes.")
@click.option(
    "--follow-links",
    is_flag=True,
    help="Follow symbolic links that lead out of the folder, such as those in the Hugging Face cache.",
)
@click.argument("path", type=GivenPath())
@click.argument("name")
def import_command(
    context: CommandContext,
    label: str | None,
    skip_unsupported: bool,
    follow_links: bool,
    path: Path,
    name: str,
) -> None:
    """Store PATH as the newest checkpoint under NAME.

    PATH is a DCP folder, a file written by torch.save, a safetensors file, or a folder that from_pretrained
    reads. The tensors of the last two get the key `model`. No code from the files is run. The command needs
    no torch, and its memory grows with the number of shards, not with their size.

    \b
    cw-snapshot checkpoint import outputs/step-500 llama.checkpoints
    """
    from cw_snapshot.tensors.exchange.importing import import_checkpoint

    repository = context.repository()
    source = absolute(path)
    with (
        audit.on_repository(
            context.settings, "checkpoint-import", repository, job=name, source=source
        ) as audit_line,
        interruptible(),
        TerminalProgress() as display,
    ):
        display.phase("importing")
        report = import_checkpoint(
            repository,
            name,
            source,
            label=label,
            skip_unsupported=skip_unsupported,
            follow_links=follow_links,
            progress=display.bytes_done,
        )
        audit_line["snapshot"] = report.id
    for entry in report.left_out:
        note(printable(f"left out {entry}"))
    if report.unread:
        note(printable(f"note: not imported from the folder: {', '.join(report.unread)}"))
    text = f"imported {report.tensors} tensors as {name}:{report.label} ({report.id})"
    context.emit("checkpoint-import", {"name": name, **vars(report)}, lambda: click.echo(printable(text)))
