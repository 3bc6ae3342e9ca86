"""`cw-snapshot checkpoint export`: write a checkpoint in a form that other tools read."""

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
    ExitCode.REFUSED: "PATH exists or can't be written, or the checkpoint does not fit the format",
    ExitCode.INTEGRITY: "the stored checkpoint is damaged",
}


@command("export", *_MEANINGS, ExitCode.NOT_FOUND, ExitCode.UNREACHABLE, meanings=_MEANINGS)
@settings_options("repository")
@click.option(
    "--to",
    type=click.Choice(["dcp", "torch", "pretrained"]),
    required=True,
    help="The output format: a folder for dcp.load, a file for torch.load, or the model as a folder for "
    "from_pretrained.",
)
@click.option("--skip-unsupported", is_flag=True, help="Leave out and list entries that can't be written.")
@click.option(
    "--prefix", metavar="KEY", help="For pretrained: the model's key (default: model or state_dict)."
)
@click.option(
    "--files",
    type=GivenPath(),
    metavar="DIR",
    help="For pretrained: copy the config and tokenizer from this folder.",
)
@click.option(
    "--python",
    metavar="PROGRAM",
    help="For pretrained: check the names with the transformers package of this Python.",
)
@click.option("--no-check", is_flag=True, help="For pretrained: don't check or convert the tensor names.")
@click.option(
    "--follow-links",
    is_flag=True,
    help="Follow symbolic links that lead out of --files, such as those in the Hugging Face cache.",
)
@click.option("--readers", metavar="GROUP", help="Let this group, or `all`, read PATH (default: only you).")
@click.argument("checkpoint")
@click.argument("path", type=GivenPath())
def export_command(
    context: CommandContext,
    to: str,
    skip_unsupported: bool,
    prefix: str | None,
    files: Path | None,
    python: str | None,
    no_check: bool,
    follow_links: bool,
    readers: str | None,
    checkpoint: str,
    path: Path,
) -> None:
    """Write CHECKPOINT to PATH. CHECKPOINT is NAME for the latest checkpoint, NAME:LABEL, NAME/ID, or an id.

    PATH must not exist, and appears only when it is complete. The command needs no torch, and its memory
    grows with the number of shards, not with their size.

    \b
    cw-snapshot checkpoint export llama.checkpoints:step-500 step-500.pt --to torch
    cw-snapshot checkpoint export llama.checkpoints llama-tuned --to pretrained --files llama
    """
    from cw_snapshot.storage.catalog.lookup import find_checkpoint
    from cw_snapshot.tensors.exchange.exporting import export_checkpoint

    repository = context.repository()
    ref = find_checkpoint(repository, checkpoint)
    target = absolute(path)
    with (
        audit.on_repository(context.settings, "checkpoint-export", repository, ref, to=target),
        interruptible(),
        TerminalProgress() as display,
    ):
        display.phase("exporting")
        report = export_checkpoint(
            repository,
            ref.job,
            target,
            to=to,
            checkpoint_id=ref.snapshot,
            prefix=prefix,
            files=files,
            check=not no_check,
            python=python,
            skip_unsupported=skip_unsupported,
            follow_links=follow_links,
            readers=readers,
            progress=display.bytes_done,
        )
    for entry in report.left_out:
        note(printable(f"left out {entry}"))
    if report.classes:
        hint = ", so torch.load needs weights_only=False" if to == "torch" else ""
        note(printable(f"note: loading the export imports {', '.join(report.classes)}{hint}"))
    document = {"name": ref.job, "form": to, "path": str(target), **vars(report)}
    line = f"exported {ref.job}/{report.id} with {report.tensors} tensors to {target}"
    context.emit("checkpoint-export", document, lambda: click.echo(printable(line)))
