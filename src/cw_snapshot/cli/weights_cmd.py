"""`cw-snapshot weights follow`: keep a folder of safetensors at the newest weights, or export them once.

A `Series` is the versions of weights, or the checkpoints, under one name in the repository. A `FolderCopy` is
the folder that an inference engine reads. A `Replica` *stages* a version: it fetches it from the series into
that folder (docs/internals/tensors.md).
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options, warn
from cw_snapshot.cli.base.groups import CommandGroup
from cw_snapshot.cli.base.parameters import parse_seconds
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.cli.base.tables import printable
from cw_snapshot.coordinator.host.signals import interruptible, raise_if_interrupted
from cw_snapshot.errors import CwError, ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.tensors.folder import FolderCopy
    from cw_snapshot.tensors.following import WeightsVersion
    from cw_snapshot.tensors.replica import Replica

_RETRY_SECONDS = 5.0
_MEANINGS = {
    ExitCode.REFUSED: (
        "FOLDER holds other weights, is full, or belongs to another user; or NAME holds snapshots"
    ),
    ExitCode.ABORTED: "interrupted, or the --then command failed",
    ExitCode.NOT_FOUND: "with --once: no such name or version",
    ExitCode.INTEGRITY: "with --once: the stored weights are damaged",
}


class ThenFailedError(CwError):
    """{folder} has {version}, but the command of --then ended with status {status}.

    Fix: see that command's output. The inference engine may still serve the previous version.
    """

    code = "then-failed"
    exit_code = ExitCode.ABORTED


@click.group("weights", cls=CommandGroup)
def weights_command() -> None:
    """Give inference replicas the weights that a trainer publishes."""


@command("follow", *_MEANINGS, ExitCode.UNREACHABLE, meanings=_MEANINGS)
@settings_options("repository")
@click.option("--once", is_flag=True, help="Fetch one version, or export a checkpoint, and exit.")
@click.option(
    "--at", metavar="VERSION", help="With --once: fetch this version, label or id instead of the newest."
)
@click.option(
    "--prefix", metavar="KEY", help="For a checkpoint: the key of the model's state, such as model."
)
@click.option("--then", metavar="COMMAND", help="Run this shell command after each version is in FOLDER.")
@click.option(
    "--every",
    type=parse_seconds,
    default="0.25s",
    metavar="DURATION",
    help="How often to check for a new version (default: 0.25s).",
)
@click.option(
    "--readers",
    metavar="GROUP",
    help="Let this group, or `all`, read FOLDER. Needed if the inference engine runs as another user.",
)
@click.argument("name")
@click.argument("folder", type=GivenPath())
def follow_command(
    context: CommandContext,
    once: bool,
    at: str | None,
    prefix: str | None,
    then: str | None,
    every: float,
    readers: str | None,
    name: str,
    folder: Path,
) -> None:
    """Keep FOLDER/model.safetensors at the newest weights under NAME, for transformers, vLLM or SGLang.

    Each version is fetched and checked, and then replaces the file atomically. If the repository does not
    answer, a version is damaged or COMMAND fails, the error is printed and the step is retried. COMMAND gets
    the variables CW_WEIGHTS_FOLDER, CW_WEIGHTS_VERSION and CW_WEIGHTS_ID. The next version is fetched after
    COMMAND has exited.

    \b
    cw-snapshot weights follow llama.weights /dev/shm/policy --then ./reload-engine
    cw-snapshot weights follow llama.checkpoints export --once --prefix model
    """
    from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
    from cw_snapshot.tensors.engine_names import ADAPTER_CONFIG, MODEL_CONFIG
    from cw_snapshot.tensors.folder import FolderCopy
    from cw_snapshot.tensors.replica import Replica, export_checkpoint
    from cw_snapshot.tensors.series import LATEST, Series

    needs_once = context.json or at is not None or prefix is not None
    if needs_once and not once:
        raise UsageError(what="--at, --prefix and --json need --once")
    series = Series(context.repository(), name, None)
    # An exported checkpoint need not be for an inference engine, so its tensors may have any names.
    copy = FolderCopy(folder, name, readers, for_engine=prefix is None)
    with interruptible():
        if not once:
            newest = series.previous()
            if newest is None:
                note(f"waiting for the first version of {name}")
            elif kind_of(newest) is EntryKind.CHECKPOINT:
                raise UsageError(what=f"{name} holds checkpoints: export one with --once")
            _follow(Replica(series, copy), copy, then, every)  # never returns

        commit = series.find(at or LATEST)
        if kind_of(commit) is EntryKind.CHECKPOINT:
            version = export_checkpoint(series, commit, copy, prefix)
        elif prefix is not None:
            raise UsageError(what=f"--prefix is for checkpoints, and {name} holds weights")
        else:
            version = Replica(series, copy).stage(commit.snapshot).version
        if not any((copy.path / file).exists() for file in (MODEL_CONFIG, ADAPTER_CONFIG)):
            note(f"note: engines also need the model's config.json and tokenizer in {copy.path}")
        _run(then, copy.path, version)
    document = {"name": name, "id": version.id, "version": version.version, "folder": str(copy.path)}
    context.emit("weights-follow", document, lambda: _print(copy.path, version))


weights_command.add_command(follow_command)


def _follow(replica: Replica, copy: FolderCopy, then: str | None, every: float) -> NoReturn:
    """Deliver each new version: stage it, and run the command `then`. Look for one `every` so many seconds.

    A version counts as delivered only once `then` has succeeded, so after a failure both steps are repeated.
    """
    from cw_snapshot.storage.errors import IntegrityError, StoreError
    from cw_snapshot.tensors.errors import TensorsDamagedError

    delivered_id: str | None = None
    last_warning = ""
    while True:
        pause = every
        try:
            in_folder = copy.version  # another process may have changed it
            is_still_there = in_folder and in_folder.id == delivered_id
            staged = replica.stage_other_than(delivered_id if is_still_there else None)
            if staged:
                version = staged.version
                del staged  # a file that is mapped can't be used again for a later version
                _run(then, copy.path, version)
                _print(copy.path, version)
                delivered_id = version.id
                pause = 0
            last_warning = ""
        except (StoreError, IntegrityError, TensorsDamagedError, ThenFailedError) as error:
            if last_warning != error.message:
                warn(f"{error.message} Trying again every {_RETRY_SECONDS:.0f} s.")
            last_warning = error.message
            pause = _RETRY_SECONDS
        raise_if_interrupted()
        time.sleep(pause)


def _run(then: str | None, folder: Path, version: WeightsVersion) -> None:
    if then is None:
        return
    number = "" if version.version is None else str(version.version)
    variables = {"CW_WEIGHTS_FOLDER": str(folder), "CW_WEIGHTS_VERSION": number, "CW_WEIGHTS_ID": version.id}
    process = subprocess.run(
        ["/bin/sh", "-c", then], env=os.environ | variables, stdout=sys.stderr, check=False
    )
    if process.returncode:
        raise ThenFailedError(folder=folder, version=_text(version), status=process.returncode)


def _text(version: WeightsVersion) -> str:
    what = "the checkpoint" if version.version is None else f"version {version.version}"
    return f"{what} ({version.name}/{version.id})"


def _print(folder: Path, version: WeightsVersion) -> None:
    click.echo(printable(f"{folder} has {_text(version)}"))
